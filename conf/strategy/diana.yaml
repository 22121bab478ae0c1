# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: qsgd

rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.diana
  lr: ${lr}
  uplink: ${uplink}   # must be unbiased (qsgd, randomk, natural or terngrad); no error feedback
  alpha: null         # learning rate of the shifts; null means 1 / (1 + omega), where omega is the
                      # relative variance of the compressor
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
