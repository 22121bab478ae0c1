"""Rankings of many methods, each at its best learning rate."""

from experiment import Experiment, Finding


def _select_alpha(strategy: str, alpha: float) -> dict[str, str]:
    return {"strategy": strategy, "partition.alpha": f"{alpha:g}"}


EXPERIMENTS = {
    "family_table": Experiment(
        x="partition.alpha",
        y="test_accuracy",
        metrics=(
            "test_accuracy",
            "bytes_to_target",
            "sim_seconds_to_target",
            "validation_accuracy",
        ),
        findings=tuple(
            Finding(
                f"On Dirichlet(0.1) data, `{name}` is more accurate than `local_sgd`.",
                "test_accuracy",
                _select_alpha("local_sgd", 0.1),
                _select_alpha(name, 0.1),
            )
            for name in ("feddyn", "vrl_sgd", "scaffold")
        ),
        tuned="lr",
        ranks=True,
    ),
    "family_table_mnist": Experiment(
        x="partition.alpha",
        y="test_accuracy",
        metrics=("test_accuracy", "validation_accuracy"),
        findings=tuple(
            Finding(
                f"On Dirichlet(0.1) data, `{name}` is more accurate than `local_sgd`.",
                "test_accuracy",
                _select_alpha("local_sgd", 0.1),
                _select_alpha(name, 0.1),
            )
            for name in ("feddyn", "vrl_sgd", "scaffold")
        ),
        tuned="lr",
        ranks=True,
        arguments="dataset.root=DIR",
    ),
}
