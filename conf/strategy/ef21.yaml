# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: topk

rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.ef21
  lr: ${lr}
  uplink: ${uplink}   # EF21's gradient estimate replaces the compressor's error feedback
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  first_message: compressed   # or whole: send the first gradient uncompressed
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
