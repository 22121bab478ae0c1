"""A report spans runs from before and after the scoring of 0.8."""

import numpy as np
import pytest

from fedlocal.report import write
from fedlocal.report.analysis.predictions import split_groups_by_test_client
from fedlocal.runs.results.predictions_file import Predictions
from tests.support.report.folders import amended, method_folder
from tests.support.report.tables import report

pytestmark = pytest.mark.extended

SCORING = {"task": "binary", "outputs": "logits", "ignore_index": None, "first_round": 1}


def add_run(sweep, method, seed, is_old):
    config = {"strategy": {"_target_": f"strategies.{method}"}}
    run = method_folder(sweep, method, f"seed={seed}", config=config)
    if not is_old:
        amended(run, scoring=SCORING)
        y = np.arange(8) % 2
        stored = Predictions(np.array(["test"]), 0 * y, y, np.array([""]), y[None], y[None] - 0.5)
        stored.save(run / "predictions.npz")


@pytest.mark.parametrize("old", [0, 1])
def test_seeds_of_two_versions_give_a_report_with_notes(tmp_path, monkeypatch, old):
    monkeypatch.setattr(write, "draw_training_curves", lambda *_: None)
    for seed in (0, 1):
        add_run(tmp_path, "fedavg", seed, is_old=seed == old)
    write.write_report(report(tmp_path), tmp_path)
    table = (tmp_path / "groups.md").read_text()
    assert f"run {old} stored no predictions" in table
    assert not (tmp_path / "roc.png").exists() and not (tmp_path / "by_client.csv").exists()

    add_run(tmp_path, "fedprox", 0, is_old=False)
    (part,) = split_groups_by_test_client(report(tmp_path).groups)
    assert part.settings["strategy"] == "fedprox"


def test_methods_without_predictions_get_no_note(tmp_path):
    add_run(tmp_path, "fedavg", 0, is_old=True)
    add_run(tmp_path, "fedprox", 0, is_old=False)
    assert "predictions" not in " ".join(report(tmp_path).comparability_notes)
