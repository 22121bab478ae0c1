# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: qsgd

rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.marina
  lr: ${lr}
  uplink: ${uplink}   # an unbiased compressor (qsgd, randomk, natural or terngrad), without error
                      # feedback
  probability: null   # probability of a round with full gradients; null uses 1 / (1 + omega), where
                      # omega is the compressor's relative variance
  momentum: 0.0       # must be 0, and nesterov must be false
  nesterov: false
  weight_decay: 0.0
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
