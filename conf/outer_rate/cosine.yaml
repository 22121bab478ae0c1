_target_: fedlocal.slots.inner.CosineRate
lr: ${oc.select:strategy.outer_lr,1.0}
rounds: ${rounds}
last: 0.0             # server learning rate after the last round
