"""A single run says whether it reached its target or stopped early."""

import pytest

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param("", [], marks=pytest.mark.slow),
        ("goal.patience=9 goal.metric=test_accuracy", []),
        ("goal.target=0", ["the target test_accuracy of 0 was reached in round 1"]),
        ("goal.target=1", ["the target test_accuracy of 1 was not reached"]),
        (
            "goal.patience=1 goal.min_change=1 dataset.validation_fraction=0.1",
            ["early stopping, because validation_accuracy no longer improved"],
        ),
    ],
)
def test_outcome_of_a_new_and_of_a_finished_run(cli, settings, expected):
    for _ in range(2):
        outcome = cli("rounds=3", "H=1", "evaluate.every=1", "hydra.run.dir=r", *settings.split())
        assert outcome.code == 0, outcome.err
        lines = [line for line in outcome.out.splitlines() if line.startswith("goal: ")]
        assert lines == [f"goal: {text}" for text in expected]
