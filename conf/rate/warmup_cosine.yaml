_target_: fedlocal.slots.inner.WarmupRate
steps: 100            # warmup steps before the cosine decay starts
first: 0.0            # initial learning rate, as a fraction of lr
by_round: false
rate:
  _target_: fedlocal.slots.inner.CosineRate
  lr: ${strategy.lr}
  rounds: ${rounds}
  last: 0.0
  by_round: ${rate.by_round}
  after: ${rate.steps}
