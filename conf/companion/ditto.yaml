# Adds the personalized models of strategy=ditto to another strategy.
_target_: strategies.ditto
# Strength with which each personalized model is pulled toward the global model; with 0, each client
# trains alone, and momentum restarts at zero in every round.
pull: 1.0
own_lr: null   # learning rate of the personalized models; null uses the strategy's
momentum: null   # null, here and below, uses the value of the strategy's client optimizer
nesterov: null
weight_decay: null
