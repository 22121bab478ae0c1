# @package _global_
rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.qg_dsgdm
  lr: ${lr}
  graph: ring         # communication graph; see d_pasgd
  momentum: 0.9       # quasi-global momentum; 0 gives d_psgd
  nesterov: false
  weight_decay: 0.0
