"""The speedup of Local SGD when communication has a cost."""

from experiment import Experiment, Finding
from speed_up import with_speed_up


def _select_sizes(clients: int, period: int, batch: int = 1) -> dict[str, str]:
    return {"K": str(clients), "H": str(period), "batch_size": str(batch)}


EXPERIMENTS = {
    "stich_speedup": Experiment(
        x="K",
        y="speed_up",
        metrics=("sim_seconds_to_target", "local_steps"),
        findings=(
            Finding(
                "With 4 clients, H=256 is more than 10 times as fast as H=1.",
                "speed_up",
                _select_sizes(4, 1),
                _select_sizes(4, 256),
                0.1,
            ),
            Finding(
                "4 clients with H=256 are faster than one client.",
                "speed_up",
                _select_sizes(1, 1),
                _select_sizes(4, 256),
            ),
            Finding(
                "With cheap messages, 16 clients with H=4 are more than 5 times as fast as one.",
                "speed_up_if_cheap",
                _select_sizes(1, 1),
                _select_sizes(16, 4),
                0.2,
            ),
            Finding(
                "With cheap messages and 16 clients, H=4 is faster than H=1.",
                "speed_up_if_cheap",
                _select_sizes(16, 1),
                _select_sizes(16, 4),
            ),
            Finding(
                "With cheap messages and 16 clients, H=4 is faster than H=256.",
                "speed_up_if_cheap",
                _select_sizes(16, 256),
                _select_sizes(16, 4),
            ),
        ),
        also="speed_up_in_theory",
        panel="batch_size",
        tuned="lr",
        tuned_by="sim_seconds_to_target",
        derive=with_speed_up,
        arguments="dataset.path=w8a",
    ),
}
