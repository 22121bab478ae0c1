# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: topk
  - override /downlink@_global_.downlink: topk

rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.ef21_bc
  lr: ${lr}
  uplink: ${uplink}   # EF21's gradient estimates replace the error feedback of both compressors
  downlink: ${downlink}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  first_message: compressed   # or whole: send the first gradient uncompressed in both directions,
                              # as in the authors' code
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
