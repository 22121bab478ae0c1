_target_: strategies.fedbuff
lr: ${lr}
period: ${H}
buffer_size: 10     # number of updates that the server collects before it takes a step
concurrency: null   # number of clients that train at once; null for all
server_lr: 1.0
server_momentum: 0.0
epochs: null        # local epochs per update of a client; overrides period unless null
momentum: 0.0       # momentum of the clients' SGD
nesterov: false
weight_decay: 0.0
