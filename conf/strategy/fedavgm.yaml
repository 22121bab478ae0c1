# FedAvgM: strategy=fedopt strategy.optimizer=sgd
_target_: strategies.fedavgm
lr: ${lr}
period: ${H}
server_lr: 1.0      # learning rate of the server
beta1: 0.9          # momentum of the server
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # momentum of the clients' SGD; the server's momentum is beta1
nesterov: false
weight_decay: 0.0
