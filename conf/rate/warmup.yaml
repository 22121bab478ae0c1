_target_: fedlocal.slots.inner.WarmupRate
steps: 100            # warmup steps until the learning rate reaches lr
first: 0.0            # initial learning rate, as a fraction of lr
by_round: false
rate:
  _target_: fedlocal.slots.inner.ConstantRate
  lr: ${strategy.lr}
