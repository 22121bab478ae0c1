"""Searches with Optuna: refused trials in a grid, and the direction of the user's metrics."""

import json

import pytest
from omegaconf import OmegaConf

from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning"),
]

GRID = (
    "-m", "model=logistic", "K=2", "H=2", "rounds=2", "hydra/sweeper=optuna",
    "hydra/sweeper/sampler=grid", "hydra.sweeper.n_jobs=1", "hydra.sweep.dir=search",
    "dataset.validation_fraction=0.1",
)  # fmt: skip
METRIC = """
class Hits:
    higher_is_better = {larger}

    def __call__(self, outputs, targets):
        return (outputs.argmax(1) == targets).float().mean()
"""


def test_a_grid_search_ends_with_a_refused_trial(cli, here, monkeypatch):
    # The sampler sorts the points and draws among those that are left.
    monkeypatch.setattr("random.choice", max)
    outcome = cli(*GRID, "lr=0.1,-1")
    assert outcome.code == 2 and "job 1 (lr=-1 " in outcome.err
    assert OmegaConf.load(here / "search/optimization_results.yaml").best_params.lr == 0.1


@pytest.mark.parametrize(
    ("name", "column", "best"),
    [
        pytest.param("hits", "test_hits", max, marks=pytest.mark.slow),
        ("f1", "test_f1", min),
        ("hits", "client_hits_mean", max),
    ],
)
@pytest.mark.usefixtures("no_sweep_report")
def test_a_search_takes_the_direction_that_its_metric_declares(cli, here, name, column, best):
    (here / "mine.py").write_text(METRIC.format(larger=best is max))
    given = f"+metrics.{name}._target_=mine.Hits", f"goal.metric={column}", "evaluate.clients=true"
    outcome = cli(*GRID, *given, "lr=0.001,0.5")
    assert outcome.code == 0, outcome.err
    values = {json.loads(file.read_text())[column] for file in here.glob("search/*/summary.json")}
    found = OmegaConf.load(here / "search/optimization_results.yaml")
    assert len(values) == 2 and found.best_value == best(values)


EXPERIMENT = """# @package _global_
defaults:
  - override /hydra/sweeper: optuna
  - override /hydra/sweeper/sampler: grid
hydra:
  sweeper:
    params: {lr: "0.001,0.5"}
"""


@pytest.mark.parametrize(
    ("more", "column", "best"),
    [
        pytest.param("", "validation_accuracy", max, marks=pytest.mark.slow),
        ("goal: {metric: test_loss}", "test_loss", min),
        ("goal: {metric: test_hits}\nmetrics: {hits: {_target_: mine.Hits}}", "test_hits", max),
        ("    direction: minimize", "validation_accuracy", min),
    ],
)
@pytest.mark.usefixtures("no_sweep_report")
def test_a_search_in_an_experiment_takes_the_direction_of_its_goal(cli, here, more, column, best):
    (here / "mine.py").write_text(METRIC.format(larger=True))
    (here / "experiment").mkdir()
    (here / "experiment/search.yaml").write_text(EXPERIMENT + more)
    given = (one for one in GRID if not one.startswith("hydra/"))
    outcome = cli(*given, "experiment=search", "--config-dir", ".")
    assert outcome.code == 0, outcome.err
    values = {json.loads(file.read_text())[column] for file in here.glob("search/*/summary.json")}
    found = OmegaConf.load(here / "search/optimization_results.yaml")
    assert len(values) == 2 and found.best_value == best(values)
