_target_: fedlocal.slots.inner.CosineRate
lr: ${strategy.lr}
rounds: ${rounds}
last: 0.0             # learning rate after the last step
by_round: false       # true keeps the learning rate constant within a round
after: 0              # local steps at the constant learning rate lr before the decay starts
