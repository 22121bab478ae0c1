# Client-level differential privacy with tree aggregation (DP-FTRL).
_target_: fedlocal.TreePrivacy
clip: 1.0       # clipping norm of a client's update
# Noise multiplier: standard deviation of the noise at each node of the tree, divided by clip; null
# derives it from epsilon, or uses 1.
noise: null
epsilon: null   # privacy budget of the whole run; set it in place of noise
rounds: ${rounds}   # rounds that the budget covers; a run may be extended up to this number
delta: 1.0e-5   # the delta of (epsilon, delta)-DP; choose it below 1 / K
# A number makes the run a repeatable simulation, whose epsilon does not hold against anyone who
# knows it; null draws a secret key.
seed: null
# true states that no client's data went into sets, weights and statistics of unknown origin.
assume_public: false
