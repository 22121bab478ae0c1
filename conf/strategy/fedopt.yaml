_target_: strategies.fedopt
lr: ${lr}
period: ${H}
optimiser: adam     # server optimizer: sgd (FedAvgM), adam, yogi or adagrad
server_lr: null     # null means 1 for sgd, 0.1 for adagrad, and 0.03 for adam and yogi
beta1: null         # server momentum; null means 0 for adagrad and 0.9 otherwise
beta2: 0.99
tau: 0.001          # added to the square root of the second moment, like Adam's epsilon
initial_accumulator: null   # initial second moment; null means tau^2
epochs: null        # local epochs per round; overrides period unless null
weights: null       # examples, uniform or batch_size; null is examples wherever possible
momentum: 0.0       # momentum of the clients' SGD; the server's momentum is beta1
nesterov: false
weight_decay: 0.0
bias_correction: false  # true corrects the bias of both moments, as the authors' code does
