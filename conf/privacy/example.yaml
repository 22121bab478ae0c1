# Example-level differential privacy (DP-SGD).
_target_: fedlocal.ExamplePrivacy
clip: 1.0       # clipping norm of each per-example gradient
# Noise multiplier: standard deviation of the noise on the sum of gradients, divided by clip; null
# derives it from epsilon, or uses 1.
noise: null
# Privacy budget of the whole run, for the client with the highest privacy cost; set it in place of
# noise.
epsilon: null
delta: 1.0e-5   # the delta of (epsilon, delta)-DP; choose it below 1 / (examples of a client)
rounds: ${rounds}   # rounds that the budget covers; a run may be extended up to this number
# A number makes the run a repeatable simulation, whose epsilon does not hold against anyone who
# knows it; null draws a secret key.
seed: null
# true states that no client's data went into sets, weights and statistics of unknown origin.
assume_public: false
