# The mean of the method. The settings are those of the rules, for sweeps.
_target_: fedlocal.config.components.nothing
f: null
before: []
weights: uniform
tau: null
iterations: null
root_examples: null
public: null
smoothing: null
power: null
m: null
norm: null
