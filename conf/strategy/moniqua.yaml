# @package _global_
rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.moniqua
  lr: ${lr}
  graph: ring         # any undirected graph; see d_pasgd
  theta: 2.0          # upper bound on the difference between neighbors in any parameter
  bits: 8             # bits sent per parameter
  rounding: stochastic   # stochastic or nearest; only nearest allows bits=1
  gossip_step: 1.0    # gossip step size in (0, 1]; very few bits need a small value
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  on_clients: false   # true: a deployment uploads only the messages that the ledger counts
