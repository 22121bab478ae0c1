_target_: strategies.cocod_sgd
lr: ${lr}
period: ${H}
momentum: 0.0
nesterov: false
weight_decay: 0.0
uplink: ${uplink}   # a lossy compressor needs uplink.error_feedback=false
weights: null       # examples, uniform or batch_size; null is examples wherever possible
