# @package _global_
rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.d_psgd
  lr: ${lr}
  graph: ring         # or complete, torus, star, exponential, hypercube, one_peer_exponential,
                      # erdos_renyi:0.5:0 (edge probability and seed), a mixing matrix, or a .npy,
                      # .csv or .txt file with a matrix
  order: adapt_then_combine   # average after the local step; or combine_then_adapt, as in the paper
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
