# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: layer_sign
  - override /downlink@_global_.downlink: layer_sign

rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.double_squeeze
  lr: ${lr}
  uplink: ${uplink}   # the strategy wraps both compressors in error feedback
  downlink: ${downlink}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  buffers: keep       # keep, reset or average the clients' momentum buffers after each round
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
