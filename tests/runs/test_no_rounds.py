"""`rounds=0` scores a model without training it."""

import json

import pandas as pd
import pytest
import torch

import fedlocal
from fedlocal.report.command import main
from strategies import vrl_sgd
from tests.support.run_folders import find_warnings

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("settings", ["model.batch_norm=true", "strategy=mine.Mine"])
def test_saved_weights_get_the_scores_of_their_run(cli, here, capsys, settings):
    (here / "mine.py").write_text("import fedlocal\nclass Mine(fedlocal.Method): pass\n")
    given = f"K=3 evaluate.clients=true {settings}".split()
    assert cli(*given, "rounds=2", "hydra.run.dir=runs/trained").code == 0
    weights = "model.initial_weights=runs/trained/model.safetensors"
    outcome = cli(*given, weights, "rounds=0", "hydra.run.dir=runs/scored")
    assert outcome.code == 0 and find_warnings(here / "runs/scored") == [], outcome.err
    trained, scored = (here / "runs" / name for name in ("trained", "scored"))
    pd.testing.assert_frame_equal(*(pd.read_csv(x / "clients.csv") for x in (trained, scored)))
    before, after = (json.loads((x / "summary.json").read_text()) for x in (trained, scored))
    for key in ("params_sha256", "train_loss", "test_accuracy", "client_accuracy_mean"):
        assert after[key] == before[key]
    assert (after["round"], after["uplink_bytes"], after["sim_seconds"]) == (0, 0, 0)
    main(["runs", "--html"])
    assert "2 runs" in capsys.readouterr().out
    assert cli("resume=runs/scored").code == 0
    assert cli("resume=runs/scored", "rounds=1").code == 2


def test_scores_on_trained_examples_are_refused_or_accepted_with_a_warning(cli, here):
    given = "model=logistic K=2".split()
    cli(*given, "rounds=1", "hydra.run.dir=trained")
    scoring = "rounds=0 evaluate.clients=true model.initial_weights=trained/model.safetensors"
    assert "may have been trained" in cli(*given, *scoring.split()).refused
    scoring += " accept=[seen_examples]"
    assert cli("-m", *given, *scoring.split(), "seed=0,1", "hydra.sweep.dir=scored").code == 0
    first, second = find_warnings(here / "scored")
    assert first == second and "its run had another evaluate.clients" in first


def test_python_returns_the_model_unchanged():
    model, data = torch.nn.Linear(4, 4), (torch.eye(4), torch.arange(4))
    result = fedlocal.simulate(model, [data] * 2, vrl_sgd(), 0, test=data, progress=False)
    (row,) = result.history
    expected = torch.nn.functional.cross_entropy(model(data[0]), data[1]).item()
    assert row["test_loss"] == pytest.approx(expected) and result.model.weight.equal(model.weight)


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ("runtime=flower", "with the default runtime"),
        ("dataset=on_nodes dataset.input_shape=[2]", "where the data are"),
        ("privacy=client privacy.noise=1", "leave privacy out"),
    ],
)
def test_what_needs_rounds_is_refused_with_a_remedy(cli, settings, remedy):
    outcome = cli("rounds=0", *settings.split())
    assert outcome.code == 2 and remedy in outcome.err
