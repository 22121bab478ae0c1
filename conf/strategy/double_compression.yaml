defaults:
  - _self_
  - override /uplink@_global_.uplink: topk
  - override /downlink@_global_.downlink: topk

_target_: strategies.double_compression
lr: ${lr}
period: ${H}
uplink: ${uplink}   # the strategy wraps both compressors in error feedback
downlink: ${downlink}
momentum: 0.0
buffers: keep       # keep, reset or average the clients' momentum buffers after each round
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
