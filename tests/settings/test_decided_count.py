"""References to K follow the data, and a run says how to get the split of version 0.4."""

import json

import numpy as np
import pytest

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

QUICK = ("device=cpu", "model=logistic", "rounds=1", "H=1")
TABLE = "dataset=csv dataset.path=t.csv dataset.client=site"
ARRAYS = "dataset=npz dataset.path=a.npz"
OWN = "dataset=own dataset._target_=sites_of_mine.load"
LOADER = """
import numpy as np, torch
from fedlocal.data import Dataset

def load():
    data = np.load("a.npz")
    x, y = torch.tensor(data["x_train"]).float(), torch.tensor(data["y_train"])
    return Dataset(
        name="mine", x_train=x, y_train=y, x_test=x, y_test=y, num_classes=2,
        client_ids=data["client_ids"],
    )
"""


@pytest.fixture(autouse=True)
def data(here):
    """Write 360 examples of 12 clients in three forms."""
    x, ids = np.random.default_rng(0).normal(size=(360, 2)), np.arange(360) % 12
    np.savez("a.npz", x_train=x, y_train=(x[:, 0] > 0).astype(int), client_ids=ids)
    rows = "".join(f"{a},{b},s{i},{int(a > 0)}\n" for (a, b), i in zip(x, ids, strict=True))
    (here / "t.csv").write_text(f"a,b,site,label\n{rows}")
    (here / "sites_of_mine.py").write_text(LOADER)


def test_easgd_runs_as_with_the_count_given(summary):
    line = *TABLE.split(), *QUICK, "strategy=easgd"
    decided, given = summary(*line), summary(*line, "K=12")
    assert decided["config"]["strategy"]["alpha"] == 2 / 14
    assert decided["params_sha256"] == given["params_sha256"]


@pytest.mark.parametrize("dataset", [TABLE, ARRAYS])
def test_an_experiment_refers_to_the_decided_count(dataset, here, summary):
    (here / "conf/experiment").mkdir(parents=True)
    (here / "conf/experiment/mine.yaml").write_text(
        "# @package _global_\n"
        # It is 0, which is refused, for the default count.
        "H: ${floor_div:${K},10}\n"
        "participation: ${div:6,${K}}\n"
        "dataset: {train_limit: '${mul:20,${K}}'}\n"
    )
    line = "--config-dir=conf", *dataset.split(), *QUICK[:-1], "experiment=mine"
    decided, given = summary(*line), summary(*line, "K=12")
    assert (decided["config"]["H"], decided["config"]["participation"]) == (1, 0.5)
    assert decided["partition_sha256"] == given["partition_sha256"]
    assert decided["params_sha256"] == given["params_sha256"]


@pytest.mark.parametrize(
    "given",
    [pytest.param("strategy=easgd", marks=pytest.mark.slow), "participation='${div:6,${K}}'"],
)
def test_a_typed_reference_runs_and_resumes(given, cli, summary):
    assert summary(*TABLE.split(), *QUICK, given)["config"]["K"] == 12
    outcome = cli("resume=run", "rounds=2")
    assert outcome.code == 0 and "keeps" not in outcome.out + outcome.err


@pytest.mark.usefixtures("no_sweep_report")
def test_a_sweep_that_refers_to_the_count_resumes_in_its_folders(cli):
    line = "-m", *ARRAYS.split(), *QUICK, "seed=0,1", "batch_size=${K}", "hydra.sweep.dir=s"
    assert cli(*line).code == 0
    assert "2 of 2 runs are in" in cli("resume=s").out


def test_settings_are_checked_with_the_decided_count():
    negative = "\"batch_size='${add:10,${mul:-1,${K}}}'\""
    with pytest.raises(ConfigError, match="batch_size must be a whole number >= 0, got -2"):
        build(compose(f"{ARRAYS} {negative}").cfg)
    with pytest.raises(ConfigError, match=r"dataset\.test_fraction must be a number"):
        build(compose(f"{TABLE} strategy=easgd dataset.test_fraction=half").cfg)


@pytest.mark.parametrize(
    ("line", "count", "scheme"),
    [
        pytest.param(ARRAYS, 8, "dirichlet", marks=pytest.mark.slow),
        (OWN, 8, "dirichlet"),
        (f"{ARRAYS} K=4", 4, "dirichlet"),
        (f"{ARRAYS} partition=iid", 8, "iid"),
    ],
)
def test_stated_settings_give_the_split_of_data_without_ids(
    line, count, scheme, cli, here, summary
):
    """Version 0.4 ignored the ids, unless the partition was `natural`."""
    outcome = cli(*line.split(), *QUICK, "hydra.run.dir=today")
    assert "the client ids of the data chose" in outcome.out and "fedlocal 0.4" not in outcome.out
    stated = [one for one in (f"K={count}", f"partition={scheme}") if one not in line]
    outcome = cli(*line.split(), *QUICK, *stated, "hydra.run.dir=advised")
    assert "the data chose" not in outcome.out
    today, advised = (
        json.loads((here / name / "summary.json").read_text()) for name in ("today", "advised")
    )
    np.savez("plain.npz", **{key: np.load("a.npz")[key] for key in ("x_train", "y_train")})
    given = [] if scheme == "dirichlet" else [f"partition={scheme}"]
    earlier = summary("dataset=npz", "dataset.path=plain.npz", *QUICK, f"K={count}", *given)
    if line == OWN:
        # This loader holds out no test examples.
        (here / "plain_of_mine.py").write_text(LOADER.replace('data["client_ids"]', "None"))
        earlier = summary("dataset=own", "dataset._target_=plain_of_mine.load", *QUICK)
    assert today["partition_sha256"] != advised["partition_sha256"] == earlier["partition_sha256"]


def test_a_sweep_names_its_split_once_and_an_unchanged_split_never(cli):
    assert cli("-m", *ARRAYS.split(), *QUICK, "seed=0,1").out.count("the data chose") == 1
    outcome = cli(*TABLE.split(), *QUICK)
    assert outcome.code == 0 and "the data chose" not in outcome.out
