_target_: strategies.fedavg
lr: ${lr}
period: ${H}
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
nesterov: false
