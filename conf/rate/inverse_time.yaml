_target_: fedlocal.slots.inner.InverseTimeRate
lr: ${strategy.lr}    # learning rate of the first local step
shift: ${mul:${H},${rounds}}   # local steps after which the learning rate has halved
by_round: false
