defaults:
  - _self_
  - override /uplink@_global_.uplink: qsgd

_target_: strategies.scallion
lr: ${lr}
period: ${H}
uplink: ${uplink}   # an unbiased compressor (qsgd, randomk, natural or terngrad), without error
                    # feedback
alpha: null         # scales a message before compression; null uses 1 / (1 + omega), where omega is
                    # the compressor's relative variance
server_lr: 1.0      # learning rate of the server
momentum: 0.0       # must be 0, and nesterov must be false
nesterov: false
weight_decay: 0.0
weights: null       # examples, uniform or batch_size; null is examples wherever possible
