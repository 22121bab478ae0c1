_target_: strategies.one_shot
lr: ${lr}
period: ${mul:${H},${rounds}}   # as many local steps as other strategies take in a whole run
momentum: 0.0
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
