"""Error feedback, stragglers and compressed gossip."""

from curves import with_way_to
from experiment import Experiment, Finding, select


def _select_feedback(kept: bool, momentum: float, partition: str = "iid") -> dict[str, str]:
    return {
        "uplink.error_feedback": str(kept).lower(),
        "strategy.momentum": f"{momentum:g}",
        "partition": partition,
    }


def _select_shift(strategy: str, shift: float) -> dict[str, str]:
    return {"strategy": strategy, "clock.law.shift": f"{shift:g}"}


EXPERIMENTS = {
    "error_feedback": Experiment(
        x="local_steps",
        y="train_loss",
        metrics=("train_loss", "test_accuracy"),
        findings=(
            Finding(
                "On IID data without momentum, disabling error feedback more than doubles the"
                " loss.",
                "train_loss",
                _select_feedback(True, 0),
                _select_feedback(False, 0),
                0.5,
            ),
            Finding(
                "On IID data with momentum, disabling error feedback more than doubles the loss.",
                "train_loss",
                _select_feedback(True, 0.9),
                _select_feedback(False, 0.9),
                0.5,
            ),
            Finding(
                "On Dirichlet(0.1) data without momentum, disabling error feedback more than"
                " doubles the loss.",
                "train_loss",
                _select_feedback(True, 0, "dirichlet"),
                _select_feedback(False, 0, "dirichlet"),
                0.5,
            ),
        ),
        panel="partition",
    ),
    "stragglers": Experiment(
        x="clock.law.shift",
        y="sim_seconds_to_target",
        metrics=("sim_seconds_to_target", "sim_seconds", "train_loss"),
        findings=(
            Finding(
                "Local SGD takes more than 1.2 times as long with exponential step times as with"
                " nearly constant step times.",
                "sim_seconds_to_target",
                _select_shift("local_sgd", 0.99),
                _select_shift("local_sgd", 0),
                1 / 1.2,
            ),
            Finding(
                "CoCoD-SGD takes less than 1.1 times as long with exponential step times as with"
                " nearly constant step times.",
                "sim_seconds_to_target",
                _select_shift("cocod_sgd", 0),
                _select_shift("cocod_sgd", 0.99),
                1.1,
            ),
            Finding(
                "With exponential step times, CoCoD-SGD takes less than 0.7 times as long as"
                " Local SGD.",
                "sim_seconds_to_target",
                _select_shift("cocod_sgd", 0),
                _select_shift("local_sgd", 0),
                0.7,
            ),
            Finding(
                "With exponential step times, Overlap-Local-SGD takes less than 0.7 times as"
                " long as Local SGD.",
                "sim_seconds_to_target",
                _select_shift("overlap_local_sgd", 0),
                _select_shift("local_sgd", 0),
                0.7,
            ),
        ),
    ),
    "gossip": Experiment(
        x="bytes",
        y="test_accuracy",
        metrics=("test_accuracy", "train_loss", "uplink_bytes"),
        findings=(
            Finding(
                "CHOCO-SGD reaches a mean accuracy of 0.95 with less than a tenth of the"
                " megabytes of uncompressed gossip.",
                "way",
                select(strategy="choco_sgd"),
                select(strategy="d_pasgd"),
                0.1,
            ),
            Finding(
                "SPARQ-SGD reaches a mean accuracy of 0.95 with less than a tenth of the"
                " megabytes of uncompressed gossip.",
                "way",
                select(strategy="sparq_sgd"),
                select(strategy="d_pasgd"),
                0.1,
            ),
            Finding(
                "The final accuracy of CHOCO-SGD is within 1 % of the accuracy of uncompressed"
                " gossip.",
                "test_accuracy",
                select(strategy="d_pasgd"),
                select(strategy="choco_sgd"),
                1.01,
            ),
        ),
        derive=with_way_to("test_accuracy", 0.95),
    ),
}
