"""Accuracy by the privacy budget."""

from experiment import Experiment, Finding


def _select_budget(clients: int, epsilon: float) -> dict[str, str]:
    return {"K": str(clients), "privacy.epsilon": f"{epsilon:g}"}


EXPERIMENTS = {
    "dp_curve": Experiment(
        x="privacy.epsilon",
        y="test_accuracy",
        metrics=("test_accuracy", "train_loss"),
        findings=(
            Finding(
                "With 140 clients, the accuracy at an epsilon of 4 is within 5 % of the accuracy"
                " at an epsilon of 64.",
                "test_accuracy",
                _select_budget(140, 64),
                _select_budget(140, 4),
                1.05,
            ),
            Finding(
                "At an epsilon of 1, the model is more than 1.5 times as accurate with 140"
                " clients as with 35.",
                "test_accuracy",
                _select_budget(35, 1),
                _select_budget(140, 1),
                1 / 1.5,
            ),
            Finding(
                "With 35 clients, the accuracy at an epsilon of 2 is more than a tenth below the"
                " accuracy at an epsilon of 64.",
                "test_accuracy",
                _select_budget(35, 2),
                _select_budget(35, 64),
                0.9,
            ),
        ),
    ),
}
