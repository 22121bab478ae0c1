"""The cases on which `fitted_clock.py` tests a fitted clock. No fit sees them.

They were fixed before their first measurement. Do not tune the clock on them.
"""

from typing import NamedTuple

# Rate of the link on which the clocks are fitted, in Mbit/s.
FITTED_MBIT = 200
# The same for the cases with latency, where each direction has this rate, and their round trip.
LATENCY_MBIT = 50
ROUND_TRIP_MS = 50
# The rounds whose mean is compared with the prediction.
COMPARED_ROUNDS = range(3, 13)


class Case(NamedTuple):
    """The overrides of a run, and the rate of its link in Mbit/s."""

    overrides: str
    mbit: int = FITTED_MBIT


UNSEEN = {
    "distributed": (
        Case("strategy=local_sgd H=16"),
        Case("strategy=local_sgd H=32", mbit=50),
        Case("strategy=vrl_sgd H=24"),
        Case("strategy=double_compression H=32"),
        Case("strategy=fedavg H=12 uplink=topk uplink.compressor.ratio=0.05"),
        Case("strategy=choco_sgd H=20"),
        Case("strategy=cocod_sgd H=96"),
        Case("strategy=overlap_local_sgd H=32", mbit=100),
    ),
    "latency": (
        Case("strategy=slowmo H=12", mbit=25),
        Case("strategy=scaffold H=24", LATENCY_MBIT),
        Case("strategy=vrl_sgd H=10 uplink=sign", LATENCY_MBIT),
        Case("strategy=double_compression H=4", LATENCY_MBIT),
        Case("strategy=choco_sgd H=40 uplink=topk uplink.compressor.ratio=0.03", LATENCY_MBIT),
        Case("strategy=cocod_sgd H=48", LATENCY_MBIT),
    ),
    "deployed": (
        Case("strategy=local_sgd H=100"),
        Case("strategy=double_compression H=16"),
        Case("strategy=cocod_sgd H=200"),
        Case("strategy=choco_sgd H=32 uplink=topk uplink.compressor.ratio=0.05"),
    ),
}
