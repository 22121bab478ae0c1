# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: plain_sign
  - override /downlink@_global_.downlink: terngrad   # encodes the result of a vote exactly

rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.sign_sgd
  lr: 0.01            # the distance that each parameter moves; independent of the top-level lr
  momentum: 0.0       # a value above 0 gives Signum
  uplink: ${uplink}
  downlink: ${downlink}
  nesterov: false
  weight_decay: 0.0
