# No personalized models. The keys of the other options are listed so that a sweep over companion
# can set them.
_target_: fedlocal.builders.components.nothing
pull: 1.0
own_lr: null
momentum: 0.0
nesterov: false
weight_decay: 0.0
alpha: 0.25
learns: false
tuning_steps: 10
