# No privacy. The settings are those of the others, for sweeps.
_target_: fedlocal.config.components.nothing
clip: 1.0
noise: null
epsilon: null
delta: 1.0e-5
rounds: null
place: null
answers: null
first_clip: null
quantile: null
clip_rate: null
