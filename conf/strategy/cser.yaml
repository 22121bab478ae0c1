defaults:
  - _self_
  - override /uplink@_global_.uplink: randomk

_target_: strategies.cser
lr: ${lr}
period: ${H}        # local steps per round; the paper takes one step
reset_period: 4     # rounds between two error resets
uplink: ${uplink}   # compressor of the update in every round, without error feedback
reset:              # compressor of the accumulated error at a reset
  _target_: fedlocal.slots.compress.TopK
  ratio: 0.1
momentum: 0.0
nesterov: true
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
