"""Sites decide their scoring from their own rows, and must agree."""

import numpy as np
import pandas as pd
import pytest

import fedlocal
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import Lab
from tests.support.scoring import tables

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    "strategy", ["fedavg", pytest.param("fedlocal.Method", marks=pytest.mark.slow)]
)
def test_the_server_and_the_sites_predict_with_probabilities(tmp_path, strategy, caplog):
    lab = Lab(tmp_path)
    lab.model = " ".join(tables.list_overrides("sigmoid"))
    lab.run(f"strategy={strategy} rounds=2 lr=1 evaluate.clients=true")
    assert lab.summary()["scoring"]["outputs"] == "probabilities"
    assert lab.summary()["client_accuracy_pooled"] > 0.6
    rows = pd.read_csv(lab.table("north"))
    for folder in (lab.folder, lab.model_at("north")):
        assert (fedlocal.predict(folder, rows).outcome == rows.outcome).mean() > 0.7
    assert "scoring" not in caplog.text.replace(str(tmp_path), "")


@pytest.mark.parametrize(
    "strategy", [pytest.param("fedavg", marks=pytest.mark.slow), "fedlocal.Method"]
)
def test_sites_that_decide_differently_are_told_the_setting(tmp_path, strategy, caplog):
    lab = Lab(tmp_path)
    for name, grades in zip(lab.names, (4, 4, 2), strict=True):
        path = tmp_path / name / "rows.npz"
        np.savez(path, x=np.random.default_rng(0).normal(size=(40, 2)), y=np.arange(40) % grades)
        lab.configs[name] |= {"data": str(path), "columns": ""}
    lab.data = "dataset=on_nodes dataset.input_shape=[2] dataset.num_classes=4 K=3"
    lab.model = " ".join(tables.list_overrides("logit")[:3])
    line = f"strategy={strategy} rounds=1 loss=own loss._target_={tables.__name__}.compute_distance"
    with pytest.raises(ConfigError, match=r"site west task=binary; set scoring\.task"):
        lab.run(f"{line} evaluate.clients=true")
    lab.run(f"{line} evaluate.clients=true scoring.task=regression")
    assert lab.summary()["client_r2_n"] == 3
    lab.folder = tmp_path / "runs/unscored"
    lab.run(line)
    assert "the machines infer different scoring" in caplog.text
