"""A run on other machines of which none has answered."""

import json

import pytest

from fedlocal import read_runs
from fedlocal.report.figures.plots import draw_training_curves
from fedlocal.report.selection.groups import Group

pytestmark = pytest.mark.extended

ROWS = (
    "round,local_steps,local_loss,train_loss,uplink_bytes,downlink_bytes,sim_seconds\n"
    "1,0,,,0,100,0.5\n2,0,,,0,200,1.0\n"
)


def test_it_has_a_picture_without_curves(tmp_path):
    (tmp_path / "metrics.csv").write_text(ROWS)
    (tmp_path / "summary.json").write_text(json.dumps({"choices": {}, "config": {"H": 1}}))
    draw_training_curves([Group("", {}, (*read_runs([tmp_path]),))], tmp_path / "curves.png")
    assert (tmp_path / "curves.png").read_bytes().startswith(b"\x89PNG")
