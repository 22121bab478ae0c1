"""The distribution of a metric over the clients."""

import numpy as np
import pandas as pd
import pytest

from fedlocal.report.figures.client_curves import (
    compute_ecdf,
    draw_client_metric_cdf,
    has_client_scores,
)
from fedlocal.report.runs import FinishedRun, Group


def run(folder, **columns) -> FinishedRun:
    folder.mkdir()
    pd.DataFrame(columns).to_csv(folder / "clients.csv", index=False)
    return FinishedRun(folder, folder.name, [], {})


def test_the_worst_come_first():
    values, shares = compute_ecdf(np.array([0.2, 0.1, 0.4]))
    assert values.tolist() == [0.1, 0.2, 0.4] and shares.tolist() == [1 / 3, 2 / 3, 1]
    assert compute_ecdf(np.array([0.2, 0.1]), lower_is_better=True)[0].tolist() == [0.2, 0.1]


@pytest.mark.extended
def test_a_picture_of_accuracies_or_of_losses(tmp_path):
    one = run(tmp_path / "a", client=[0, 1], name=["A", "B"], accuracy=[0.5, 1.0], loss=[1.0, 0.1])
    tuned = run(tmp_path / "b", client=[0], accuracy=[0.7], loss=[1.0], tuned_accuracy=[0.8])
    numbers = run(tmp_path / "c", client=[0], accuracy=[None], loss=[1.0])
    for runs in ((one, tuned), (numbers,)):
        groups = [Group(r.label, {}, (r,)) for r in runs]
        assert has_client_scores(groups)
        draw_client_metric_cdf(groups, tmp_path / "clients.png")
        assert (tmp_path / "clients.png").read_bytes().startswith(b"\x89PNG")
    assert not has_client_scores([Group("none", {}, (FinishedRun(tmp_path, "", [], {}),))])
