_target_: strategies.overlap_local_sgd
lr: ${lr}
period: ${H}
alpha: 0.6            # pull toward the anchor model; 0 never synchronizes, 1 discards local steps
momentum: 0.0         # momentum of the anchor model
local_momentum: 0.0   # momentum of the clients' SGD
nesterov: true
weight_decay: 0.0
uplink: ${uplink}     # a lossy compressor needs error_feedback=false
weights: null       # examples, uniform or batch_size; null is examples wherever possible
