_target_: strategies.fedvarp
lr: ${lr}
period: ${H}
server_lr: 1.0      # learning rate of the server
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
