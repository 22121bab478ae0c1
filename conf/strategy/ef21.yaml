# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: topk

rounds: ${steps}   # one local step each
strategy:
  _target_: strategies.ef21
  lr: ${lr}
  uplink: ${uplink}   # the shift takes the place of its error feedback
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  first_message: compressed   # or whole
