# Keeps the strategy's own aggregation. The keys of the robust rules are listed so that a sweep over
# mixing can set them.
_target_: fedlocal.builders.components.nothing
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
