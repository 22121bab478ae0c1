_target_: strategies.fedlin
lr: ${lr}
period: ${H}
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0
nesterov: false
weight_decay: 0.0
