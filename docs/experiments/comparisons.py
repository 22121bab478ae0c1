"""Experiments that compare costs, each method at its own best learning rate."""

from diversity import measure_diversity
from experiment import Experiment, Finding
from round_growth import EXPONENTS, LENGTHS, derive_growth, draw_growth

SECONDS, BYTES, ROUNDS = "sim_seconds_to_target", "bytes_to_target", "rounds_to_target"
DATA = {"iid": "IID", "label_blocks": "non-IID"}


def select(**settings: object) -> dict[str, str]:
    """Return settings as texts; two underscores in a key stand for a dot."""
    return {key.replace("__", "."): str(value) for key, value in settings.items()}


COMPARISONS = {
    "rounds_needed": Experiment(
        "local_steps",
        "fewest_rounds",
        ("fewest_rounds", "bound", *EXPONENTS),
        tuple(
            Finding(
                f"With {rate} rates on {data} data, the exponent of {method} is within its bound.",
                "exponent",
                select(rate=rate, strategy=strategy, partition=partition),
                select(rate=rate, strategy=strategy, partition=partition, metric="bound"),
            )
            for rate in ("tuned", "4/√T")
            for strategy, method in (("local_sgd", "Local SGD"), ("vrl_sgd", "VRL-SGD"))
            for partition, data in DATA.items()
        ),
        kept=("train_loss",),
        derive=derive_growth,
        sweeps=("", "strategy=local_sgd H=1"),
        unmeasured=("fewest_rounds", "bound", *EXPONENTS),
        points=LENGTHS,
        caption=f"From mean losses over {{}} seeds; the fewest rounds are at T={LENGTHS[-1]:,}:",
        draw=draw_growth,
    ),
    "squarm_trigger": Experiment(
        "lr",
        BYTES,
        (BYTES, ROUNDS, "test_accuracy"),
        tuple(
            Finding(
                f"A threshold of {threshold:,} saves more than a tenth of the bytes.",
                BYTES, select(strategy__threshold=threshold), select(strategy__threshold=0), 0.9,
            )
            for threshold in (100, 1000, 10000)
        ) + tuple(
            Finding(
                f"With a threshold of 100, SQuARM-SGD needs {share} `{name}` with H={period}.",
                BYTES, select(strategy__threshold=100), select(strategy=name, H=period), factor,
            )
            for name, share, factor in (
                ("d_pasgd", "less than a tenth of the bytes of", 0.1),
                ("choco_sgd", "fewer bytes than", 1),
            )
            for period in (1, 5)
        ) + (
            Finding(
                "Its accuracy is within 1 % of the accuracy of `d_pasgd` with H=1.",
                "test_accuracy",
                select(strategy="d_pasgd", H=1), select(strategy__threshold=100), 1.01,
            ),
        ),
        tuned="lr",
        tuned_by=BYTES,
        sweeps=("strategy.threshold=0,100,1000,10000", "strategy=d_pasgd,choco_sgd H=1,5"),
        page="gossip",
    ),
    "easgd_overlap": Experiment(
        "clock.latency_seconds",
        SECONDS,
        (SECONDS, ROUNDS),
        tuple(
            Finding(
                f"If an exchange takes {length}, overlap saves at least 45 % of the time.",
                SECONDS,
                select(clock__latency_seconds=latency, strategy__timing="overlapped"),
                select(clock__latency_seconds=latency, strategy__timing="barrier"), 0.55,
            )
            for latency, length in (
                (0.01, "a quarter of a step"), (0.04, "one step"), (0.16, "four steps"),
            )
        ),
        tuned="lr",
        tuned_by=SECONDS,
        page="overlap",
    ),
    "easgd_limit": Experiment(
        "lr",
        "train_loss",
        ("train_loss", "test_accuracy"),
        tuple(
            Finding(
                f"alpha = 0.2 ends with a lower loss than alpha = {alpha}.",
                "train_loss", select(strategy__alpha=0.2), select(strategy__alpha=alpha),
            )
            for alpha in (0.01, 0.1125, 0.2222)
        ),
        tuned="lr",
        tuned_by="train_loss",
        page="easgd_alpha",
    ),
    "redundancy_time": Experiment(
        "lr",
        SECONDS,
        (SECONDS, ROUNDS, "diversity_within_clients"),
        (
            *(
                Finding(
                    f"On {data} data, RI-SGD takes less than 0.9 of the time of Local SGD with"
                    " batches of 24.",
                    SECONDS,
                    select(partition=partition, strategy="ri_sgd"),
                    select(partition=partition, batch_size=24), 0.9,
                )
                for partition, data in DATA.items()
            ),
            *(
                Finding(
                    f"On {data} data, the diversity is lower for that Local SGD than for RI-SGD.",
                    "diversity_within_clients",
                    select(partition=partition, batch_size=24),
                    select(partition=partition, strategy="ri_sgd"),
                )
                for partition, data in DATA.items()
            ),
        ),
        panel="partition",
        tuned="lr",
        tuned_by=SECONDS,
        sweeps=("", "strategy=local_sgd batch_size=8,24"),
        unmeasured=(SECONDS, ROUNDS),
        page="redundancy",
        measures=(("diversity_within_clients", measure_diversity),),
    ),
    "unequal_batches": Experiment(
        "lr",
        SECONDS,
        (SECONDS, ROUNDS),
        tuple(
            Finding(
                f"On {data} data, unequal batches with uniform weights take less than 0.9 of the"
                f" time of batches of {size}.",
                SECONDS,
                select(partition=partition, batch_size="[8,8,32,64]", strategy__weights="uniform"),
                select(partition=partition, batch_size=size), 0.9,
            )
            for partition, data in DATA.items()
            for size in (28, 8)
        ),
        panel="partition",
        tuned="lr",
        tuned_by=SECONDS,
        sweeps=("", "batch_size=[8,8,32,64] strategy.weights=batch_size"),
        unmeasured=(SECONDS, ROUNDS),
        page="redundancy",
    ),
    "tradeoffs_momentum": Experiment(
        "lr",
        "train_loss",
        ("test_accuracy", "train_loss", "sim_seconds", "uplink_bytes", "downlink_bytes"),
        tuple(
            Finding(
                f"With H={period} and `{buffers}`, slow momentum {effect}.",
                metric,
                select(strategy=lower, strategy__buffers=buffers, H=period),
                select(strategy=higher, strategy__buffers=buffers, H=period), factor,
            )
            for effect, metric, lower, higher, factor in (
                ("lowers the loss", "train_loss", "slowmo", "local_sgd", 1),
                ("raises the accuracy by 1 %", "test_accuracy", "local_sgd", "slowmo", 1 / 1.01),
            )
            for period in (4, 16)
            for buffers in ("keep", "reset")
        ),
        panel="strategy.buffers",
        tuned="lr",
        tuned_by="train_loss",
        sweeps=("", "strategy=local_sgd strategy.buffers=keep H=1"),
        page="tradeoffs_at_scale",
    ),
    "compression_speedup": Experiment(
        "K",
        ROUNDS,
        (ROUNDS, BYTES),
        tuple(
            Finding(
                f"With double compression and momentum {momentum}, {clients} clients need at"
                f" most 1/{gain} of the rounds of one client.",
                ROUNDS,
                select(strategy="double_compression", strategy__momentum=momentum, K=clients),
                select(strategy="double_compression", strategy__momentum=momentum, K=1), 1 / gain,
            )
            for momentum in (0, 0.9)
            for clients, gain in ((4, 3), (16, 8))
        ),
        tuned="lr",
        tuned_by=ROUNDS,
        sweeps=(
            "",
            "strategy.momentum=0.9 lr=0.003,0.006,0.012,0.024,0.048,0.096",
            "strategy=local_sgd",
        ),
        page="double_compression",
    ),
}  # fmt: skip
