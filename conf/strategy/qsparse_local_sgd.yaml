defaults:
  - _self_
  - override /uplink@_global_.uplink: qtopk

_target_: strategies.qsparse_local_sgd
lr: ${lr}
period: ${H}
uplink: ${uplink}
momentum: 0.0
buffers: keep       # keep, reset or average the momentum buffers at a synchronization
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
