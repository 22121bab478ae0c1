"""The task, the target and the tuning trials. Commit a change before you measure with it."""

from itertools import product

from benchmarks.links import DelayedLink, Loopback

TARGET_ACCURACY = 0.96
# A perceptron 784-WIDTH-10 is trained on MNIST by SGD without momentum.
WIDTH = 128
BATCH_SIZE = 64
MAX_STEPS = 4096
# Steps between two evaluations, unless a round is longer.
EVALUATION_STEPS = 64
# The last training images, on which the trials are compared.
VALIDATION_SIZE = 5000
# With non-IID data, one rank has the digits 0 to 4, and the other has 5 to 9.
PARTITIONS = ("IID", "non-IID")
LINKS = {"delayed": DelayedLink(50, round_trip_ms=10), "slow": Loopback(100), "fast": Loopback()}
TUNING_SEED = 0
SEEDS = (1, 2, 3)
# A trial's time per step is the median of at least so many rounds and steps, after a warm-up.
TIMED_ROUNDS = 11
TIMED_STEPS = 64
WARM_UP_ROUNDS = 3
# The learning rate of runs that only measure speed.
PROBE_LR = 0.1
# Steps of post-local SGD whose gradients are averaged. Each would cost it a transfer of the model.
SYNCHRONOUS_STEPS = 0
TWO_BIT_VRL_SGD = "vrl_sgd uplink=two_bit"

_RATES = (0.2, 0.5)
_PERIODIC = [{"lr": lr, "period": period} for lr, period in product(_RATES, (8, 32, 128))]
_RATIO_BY_PERIOD = {8: 0.01, 32: 0.03, 128: 0.1}
FEDLOCAL_TRIALS = {
    "local_sgd": _PERIODIC,
    "vrl_sgd": _PERIODIC,
    TWO_BIT_VRL_SGD: _PERIODIC,
    "double_compression": [one | {"ratio": _RATIO_BY_PERIOD[one["period"]]} for one in _PERIODIC],
    "cocod_sgd": _PERIODIC,
    "overlap_local_sgd": _PERIODIC,
}
TORCH_TRIALS = {
    "DDP": [{"lr": lr} for lr in (0.1, 0.2, 0.35, 0.5, 0.7, 1.0)],
    "DDP with PowerSGD": [{"lr": lr, "rank": rank} for lr, rank in product(_RATES, (1, 2, 4))],
    "post-local SGD": _PERIODIC,
}
TRIALS = FEDLOCAL_TRIALS | TORCH_TRIALS
