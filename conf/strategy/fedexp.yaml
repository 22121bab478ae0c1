_target_: strategies.fedexp
lr: ${lr}
period: ${H}
eps: 0.001          # bounds the server learning rate when the clients' updates cancel
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
