# @package _global_
rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.d2
  lr: ${lr}
  graph: ring         # or another undirected, constant graph; d_pasgd.yaml lists the choices
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
