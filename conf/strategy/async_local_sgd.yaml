_target_: strategies.async_local_sgd
lr: ${lr}
period: ${H}        # local steps per update of a client
momentum: 0.0
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
