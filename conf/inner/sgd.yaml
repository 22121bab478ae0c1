# SGD, as torch.optim.SGD: strategy.weight_decay is an L2 term. A method that uses SGD is unchanged.
_target_: fedlocal.builders.client_optimizer.sgd
momentum: null  # for methods that use AdamW; the others have strategy.momentum
nesterov: null  # Nesterov momentum, for the same methods
