# @package _global_
rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.minibatch_sgd
  lr: ${lr}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  weights: null       # examples, uniform or batch_size; null is examples wherever possible
