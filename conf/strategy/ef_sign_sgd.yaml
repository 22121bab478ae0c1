defaults:
  - _self_
  - override /uplink@_global_.uplink: layer_sign

_target_: strategies.ef_sign_sgd
lr: ${lr}
period: ${H}        # local steps per round; the paper takes one step
uplink: ${uplink}   # the strategy wraps the compressor in error feedback
momentum: 0.0
buffers: keep       # keep, reset or average the clients' momentum buffers after each round
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
