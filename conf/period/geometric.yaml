# After each local step, a coin flip shared by all clients ends the round with probability 1 / H.
_target_: fedlocal.slots.period.GeometricPeriod
mean: ${H}
seed: ${seed}   # seed of the coin flips
