_target_: strategies.mime
lr: ${lr}
period: ${H}
momentum: 0.9       # the server's momentum, which the clients apply in every local step
lite: false         # true selects MimeLite: one exchange per round and one gradient per step
server_lr: 1.0      # learning rate of the server
weights: null       # examples, uniform or batch_size; null is examples wherever possible
nesterov: false     # must be false: the momentum is fixed during the local steps
weight_decay: 0.0
