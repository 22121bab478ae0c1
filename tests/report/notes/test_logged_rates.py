"""A table notes learning rates that differed at equal steps."""

import pytest

from tests.support.report.folders import method_folder
from tests.support.report.tables import report


@pytest.mark.parametrize(
    ("lr", "steps", "rates", "differs"),
    [
        (0.1, (5, 10, 30), (0.1, 0.1, 0.01), False),
        (1.0, (10, 20, 30), (1.0, 0.1, 0.1), False),
        (0.1, (5, 10, 30), (0.1, 0.01, 0.01), True),
        (0.1, (10, 20, 30), (0.1, 0.1, 0.1), True),
    ],
    ids=["other rounds", "other base", "early drop", "no drop"],
)
def test_rates_are_compared_at_equal_steps(tmp_path, lr, steps, rates, differs):
    method_folder(tmp_path, "a", columns={"lr": (0.1, 0.01, 0.01)})
    method_folder(
        tmp_path, "b", config={"strategy": {"lr": lr}}, columns={"lr": rates, "local_steps": steps}
    )
    notes = " ".join(report(tmp_path).comparability_notes)
    assert ("learning rates at equal steps: b against a" in notes) == differs
