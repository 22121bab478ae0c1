# Client-level differential privacy (DP-FedAvg).
_target_: fedlocal.ClientPrivacy
clip: 1.0       # clipping norm of a client's update; adaptive tracks the median norm of the updates
# Noise multiplier: standard deviation of the noise on the sum of updates, divided by clip; null
# derives it from epsilon, or uses 1.
noise: null
epsilon: null   # privacy budget of the whole run; set it in place of noise
rounds: ${rounds}   # rounds that the budget covers; a run may be extended up to this number
delta: 1.0e-5   # the delta of (epsilon, delta)-DP; choose it below 1 / K
# Who adds the noise: server, or clients, which each add a part, for secure aggregation.
place: server
# With place=clients, the number of responding clients whose noise suffices; null requires the whole
# cohort.
answers: null
# Initial norm for clip=adaptive, which aims to leave the fraction `quantile` of the updates
# unclipped.
first_clip: 0.1
quantile: 0.5
clip_rate: 0.2
# A number makes the run a repeatable simulation, whose epsilon does not hold against anyone who
# knows it; null draws a secret key.
seed: null
# true states that no client's data went into sets, weights and statistics of unknown origin.
assume_public: false
