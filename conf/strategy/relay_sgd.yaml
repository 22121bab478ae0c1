# @package _global_
rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.relay_sgd
  lr: ${lr}
  graph: binary_tree  # a tree: binary_tree, chain, star, or a matrix or file with a tree's edges
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
