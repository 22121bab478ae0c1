_target_: fedlocal.slots.inner.ExponentialRate
lr: ${strategy.lr}
factor: 0.99          # the learning rate is multiplied by this factor in every round
