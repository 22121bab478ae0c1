# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: topk
  - override /downlink@_global_.downlink: topk

rounds: ${steps}   # one local step each
strategy:
  _target_: strategies.ef21_bc
  lr: ${lr}
  uplink: ${uplink}   # the shift takes the place of its error feedback
  downlink: ${downlink}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  first_message: compressed   # whole: uncompressed both ways, as in the authors' code
