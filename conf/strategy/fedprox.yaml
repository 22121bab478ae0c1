_target_: strategies.fedprox
lr: ${lr}
period: ${H}
mu: 0.1             # weight of the proximal term; 0 gives FedAvg
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
