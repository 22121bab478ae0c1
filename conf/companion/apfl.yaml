# Adds the personalized models of strategy=apfl to another strategy.
_target_: strategies.apfl
alpha: 0.25    # weight of the client's local model in the mixture; 0 gives the global model
learns: false  # true lets each client learn its alpha, starting from the value above
momentum: null   # null, here and below, uses the value of the strategy's client optimizer
nesterov: null
weight_decay: null
