# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: dct_topk

rounds: ${steps}   # one gradient each
strategy:
  _target_: strategies.demo
  lr: 0.001           # the move of each coordinate, not the lr of the other strategies
  error_decay: 0.999
  uplink: ${uplink}   # with uplink.compressor.chunk and uplink.compressor.compressor.k
  downlink: ${downlink}
  weight_decay: 0.0   # decoupled
  momentum: 0.0       # refused, like nesterov: see error_decay
  nesterov: false
  mean_over: clients  # senders: a coefficient's mean over those that sent it, as the authors' code
