# No models beside the shared one. The settings are those of the others, for sweeps.
_target_: fedlocal.config.components.nothing
pull: 1.0
own_lr: null
momentum: 0.0
nesterov: false
weight_decay: 0.0
alpha: 0.25
learns: false
tuning_steps: 10
