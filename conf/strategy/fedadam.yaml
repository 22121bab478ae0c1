# FedAdam: strategy=fedopt strategy.optimizer=adam
_target_: strategies.fedadam
lr: ${lr}
period: ${H}
server_lr: 0.03     # learning rate of the server
beta1: 0.9          # decay rate of the server's first moment
beta2: 0.99         # decay rate of the server's second moment
tau: 0.001          # added to the square root of the second moment, like Adam's epsilon
initial_accumulator: null # initial second moment; null means tau^2
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # momentum of the clients' SGD; the server's momentum is beta1
nesterov: false
weight_decay: 0.0
bias_correction: false  # true corrects the bias of both moments, as the authors' code does
