defaults:
  - _self_
  - override /uplink@_global_.uplink: powersgd

_target_: strategies.power_sgd
lr: ${lr}
period: ${H}        # the paper uses 1
uplink: ${uplink}
momentum: 0.9       # momentum of the server; the clients have none
weight_decay: 0.0
nesterov: true
weights: null       # examples, uniform or batch_size; null is examples wherever possible
