_target_: strategies.fedams
lr: ${lr}
period: ${H}
server_lr: 0.1
beta1: 0.9
beta2: 0.99
eps: 0.001          # lower bound of the second moment in the server's step
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # momentum of the clients' SGD; the server's momentum is beta1
nesterov: false
weight_decay: 0.0
