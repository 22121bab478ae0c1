"""The run, its stored predictions and `predict` read the outputs alike."""

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from scipy.special import expit
from sklearn.metrics import accuracy_score, roc_auc_score

import fedlocal
from fedlocal.data.tables.preparation import read_table_preprocessing
from tests.support.flower.lab import write_table
from tests.support.scoring.tables import LAYERS, build_model, compute_risk, list_overrides

pytestmark = pytest.mark.extended

TABLE = (
    "dataset=csv dataset.path=train.csv dataset.test=test.csv partition=iid K=2 rounds=2".split()
)


@pytest.mark.each_value(keep=["sigmoid-fedlocal.Method", "softmax-fedlocal.Method"])
@pytest.mark.parametrize("strategy", ["fedavg", "fedlocal.Method"])
@pytest.mark.parametrize("last", LAYERS)
def test_against_scikit_learn_on_the_saved_model(summary, here, last, strategy):
    write_table(here / "train.csv", 80, 0)
    write_table(here / "test.csv", 40, 1)
    run = summary(*TABLE, *list_overrides(last), f"strategy={strategy}", "metrics=auroc")
    table = pd.read_csv("test.csv")
    preparation = read_table_preprocessing(here / "run/preparation.json")
    positive = preparation.target.classes[1]
    model = build_model([2], 2, last)
    model.load_state_dict(load_file("run/model.safetensors"))
    risk = (
        compute_risk(model(torch.from_numpy(preparation.encode_rows(table))), last).detach().numpy()
    )
    truth = table.outcome == positive
    assert run["test_accuracy"] == pytest.approx(accuracy_score(truth, risk > 0.5))
    assert run["test_auroc"] == pytest.approx(roc_auc_score(truth, risk))
    with np.load("run/predictions.npz") as stored:
        assert expit(stored["logit"][0]) == pytest.approx(risk, abs=1e-6)
    found = fedlocal.predict("run", table)
    assert found[f"probability of {positive}"].to_numpy() == pytest.approx(risk, abs=1e-6)
    assert (found.outcome == positive).tolist() == (risk > 0.5).tolist()

    # Version 0.7 wrote no scoring.
    (here / "run/scoring.json").unlink()
    stated = fedlocal.Scoring(outputs=run["scoring"]["outputs"])
    assert fedlocal.predict("run", table, scoring=stated).equals(found)
    assert fedlocal.predict("run", table).equals(found)
