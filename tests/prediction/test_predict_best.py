"""`predict` uses the model of the selected round, and that of the last round on request."""

import json

import numpy as np
import pandas as pd
import pytest

import fedlocal
from tests.support.report.stopped_runs import stopped  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

RUN = (
    "dataset=csv", "dataset.path=rows.csv", "dataset.test=new.csv", "K=2", "partition=iid", "H=2",
    "model=logistic", "checkpoint.every=1",
)  # fmt: skip
# The loss falls, so this keeps the first round.
FIRST = ("checkpoint.best=train_loss", "checkpoint.mode=max")


@pytest.fixture(autouse=True)
def table(here):
    rows = pd.DataFrame(np.random.default_rng(0).normal(size=(60, 2)), columns=["dose", "age"])
    rows["outcome"] = np.where(rows.dose > 0, "well", "ill")
    rows[:40].to_csv("rows.csv", index=False)
    rows[40:].to_csv("new.csv", index=False)


def loss_of(answers):
    well = answers["probability of well"].to_numpy()
    return -np.log(np.where(pd.read_csv("new.csv").outcome == "well", well, 1 - well)).mean()


def test_each_model_has_the_loss_that_the_summary_states(cli, here, capsys):
    assert cli(*RUN, *FIRST, "rounds=3", "hydra.run.dir=run").code == 0
    summary = json.loads((here / "run/summary.json").read_text())
    assert summary["best_test_loss"] > summary["test_loss"] + 0.01
    for best, key in ((None, "best_test_loss"), (True, "best_test_loss"), (False, "test_loss")):
        found = loss_of(fedlocal.predict("run", "new.csv", best=best))
        assert found == pytest.approx(summary[key], rel=1e-5)
    assert capsys.readouterr().out == ""


def test_a_folder_whose_main_files_are_of_the_last_round_is_read_by_the_same_rule(cli, here):
    assert cli(*RUN, *FIRST, "rounds=3", "hydra.run.dir=run").code == 0
    run = here / "run"
    summary = json.loads((run / "summary.json").read_text())
    del summary["model_round"]
    (run / "summary.json").write_text(json.dumps(summary))
    (run / "model.last.safetensors").replace(run / "model.safetensors")
    (run / "SHA256SUMS").unlink()
    for best, key in ((None, "best_test_loss"), (False, "test_loss")):
        found = loss_of(fedlocal.predict("run", "new.csv", best=best))
        assert found == pytest.approx(summary[key], rel=1e-5)
    assert cli(*RUN, "rounds=0", "model.initial_weights=run", "hydra.run.dir=again").code == 0
    again = json.loads((here / "again/summary.json").read_text())
    assert again["test_loss"] == pytest.approx(summary["best_test_loss"], rel=1e-5)


def test_a_resume_continues_from_the_last_round(cli, here):
    assert cli(*RUN, *FIRST, "rounds=2", "hydra.run.dir=run").code == 0
    assert cli("resume=run", "rounds=4").code == 0
    assert cli(*RUN, "rounds=4", "hydra.run.dir=plain").code == 0
    last = (here / "run/model.last.safetensors").read_bytes()
    assert last == (here / "plain/model.safetensors").read_bytes()


@pytest.mark.parametrize(
    ("strategy", "client"), [pytest.param("fedavg", None, marks=pytest.mark.slow), ("ditto", 1)]
)
def test_the_best_model_of_an_unfinished_run(cli, stopped, capsys, strategy, client):  # noqa: F811
    given = *RUN, f"strategy={strategy}"
    stopped(*given, *FIRST, "hydra.run.dir=stopped")
    assert cli(*given, *FIRST, "rounds=3", "hydra.run.dir=finished").code == 0
    assert cli(*given, "rounds=1", "hydra.run.dir=short").code == 0
    expected = fedlocal.predict("short", "new.csv", client)
    for folder in ("finished", "stopped"):
        for best in (None, True):
            answers = fedlocal.predict(folder, "new.csv", client, best)
            pd.testing.assert_frame_equal(answers, expected)
    assert "this is its best model so far, after round 1" in capsys.readouterr().out
    assert not fedlocal.predict("stopped", "new.csv", client, best=False).equals(expected)


def test_an_unfinished_run_with_a_batch_size_per_client(cli, stopped):  # noqa: F811
    given = *RUN, "batch_size=[4,8]"
    stopped(*given, *FIRST, "hydra.run.dir=stopped")
    assert cli(*given, "rounds=1", "hydra.run.dir=short").code == 0
    answers = fedlocal.predict("stopped", "new.csv", best=True)
    pd.testing.assert_frame_equal(answers, fedlocal.predict("short", "new.csv"))


def test_a_run_without_a_best_model(cli):
    assert cli(*RUN, "rounds=1", "hydra.run.dir=run").code == 0
    with pytest.raises(ValueError, match="has no best model; leave out best=True, or run with"):
        fedlocal.predict("run", "new.csv", best=True)


def test_random_tensors_outside_the_state_dict_are_those_of_the_run(cli, here):
    (here / "features.py").write_text(
        "import torch\n"
        "class Random(torch.nn.Linear):\n"
        "    def __init__(self, input_shape, num_outputs):\n"
        "        super().__init__(8, num_outputs)\n"
        "        self.register_buffer('map', torch.randn(*input_shape, 8), persistent=False)\n"
        "    def forward(self, x):\n"
        "        return super().forward(x @ self.map)\n"
    )
    own = "model=own", "model._target_=features.Random", "seed=3"
    assert cli(*RUN[:6], *own, "rounds=1", "hydra.run.dir=run").code == 0
    reported = json.loads((here / "run/summary.json").read_text())["test_loss"]
    assert loss_of(fedlocal.predict("run", "new.csv")) == pytest.approx(reported, rel=1e-5)


def test_a_folder_that_is_not_a_run_is_refused_with_the_folder_to_give(tmp_path):
    with pytest.raises(ValueError, match=r"give the folder of a run$"):
        fedlocal.predict(tmp_path, {"age": 1})
    (tmp_path / "0").mkdir()
    (tmp_path / "0/summary.json").write_text("{}")
    with pytest.raises(FileNotFoundError, match=r"give one of them, such as .*0$"):
        fedlocal.predict(tmp_path, {"age": 1})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("parameters", "settings"), [("", []), ("classes=3", []), ("width", ["+model.width=3"])]
)
def test_a_model_that_takes_no_sizes_trains_and_predicts(cli, here, parameters, settings):
    (here / "fixed.py").write_text(
        "import torch\n"
        "class Net(torch.nn.Linear):\n"
        f"    def __init__(self, {parameters}):\n"
        "        super().__init__(1, 2)\n"
        "    def forward(self, x):\n"
        "        return super().forward(x[:, :1])\n"
    )
    own = "model=own", "model._target_=fixed.Net", *settings
    outcome = cli(*RUN[:6], *own, "rounds=1", "hydra.run.dir=run")
    assert outcome.code == 0, outcome.err
    assert ("need +model.classes=2" in outcome.out + outcome.err) == ("classes" in parameters)
    reported = json.loads((here / "run/summary.json").read_text())["test_loss"]
    assert loss_of(fedlocal.predict("run", "new.csv")) == pytest.approx(reported, rel=1e-5)
