# @package _global_
defaults:
  - _self_
  - override /uplink@_global_.uplink: sign

rounds: ${steps}      # each round has one local step
strategy:
  _target_: strategies.beer
  lr: ${lr}
  graph: ring         # or another undirected, constant graph; d_pasgd.yaml lists the choices
  gossip_step: 0.5    # consensus step size in (0, 1]; stronger compression needs a smaller value
  uplink:             # the compressor selected with uplink=, without error feedback
    _target_: fedlocal.slots.compress.link
    error_feedback: false
    per_layer: ${uplink.per_layer}
    compressor: ${uplink.compressor}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  on_clients: false   # true: a deployment uploads only the messages that the ledger counts
