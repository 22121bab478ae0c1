"""The baselines of jobs in rounds or epochs take their steps, and are listed beside them."""

import json

import pytest

from fedlocal import Method, read_runs
from fedlocal.report.selection.baselines import filter_runs
from tests.support.report.tables import report
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_sweep_report")]

SMALL = "device=cpu model=logistic K=3 batch_size=100 runtime=loop checkpoint.every=0"


class Plain(Method):
    pass


@pytest.fixture
def sweep(cli, here):
    def run(line):
        outcome = cli(*f"{line} {SMALL} baselines=true hydra.sweep.dir=s".split())
        assert outcome.code == 0, outcome.err
        paths = sorted(here.glob("s/*/summary.json"), key=lambda path: int(path.parent.name))
        return [json.loads(path.read_text())["local_steps"] for path in paths]

    return run


def test_jobs_with_equal_steps_share_their_baselines(sweep, here):
    assert sweep("rounds=1,2 H=1,2") == [1, 2, 2, 4, *[1, 2, 4] * 2]
    groups = report(here / "s").displayed_groups
    assert len(groups) == 12
    for group in groups:
        steps = int(group.settings["rounds"]) * int(group.settings["H"])
        assert group.runs[0].summary["local_steps"] == steps
    kept = filter_runs(read_runs([here / "s"]), ["rounds=1"])
    assert [run.summary["local_steps"] for run in kept] == [1, 2] * 3


def test_a_fitted_schedule_repeats_no_baseline(sweep):
    assert sweep("strategy=local_sgd,post_local_sgd H=2 steps=4 rate=inverse_time") == [4] * 4


def test_seeds_with_different_steps_are_averaged(sweep, here):
    line = "strategy=fedavg rounds=3 period=epochs participation=0.4 seed=0,3 rate=inverse_time"
    steps = sweep(line)
    assert steps == steps[:2] * 3 and steps[0] != steps[1]
    found = report(here / "s")
    assert [group.size for group in found.displayed_groups] == [2, 2, 2]
    notes = " ".join(found.comparability_notes)
    assert "schedule" not in notes and "learning rate" not in notes


def test_the_epochs_of_a_users_method_are_counted(sweep):
    # Each client trains on about 380 examples.
    line = f"strategy={__name__}.Plain strategy.epochs=1 rounds=2 partition=iid"
    assert sweep(line) == [8, 8, 8]


def test_epochs_from_an_experiment_file(sweep, here):
    (here / "conf/experiment").mkdir(parents=True)
    text = "# @package _global_\ndefaults: [override /period: epochs]\nrounds: 2\n"
    (here / "conf/experiment/mine.yaml").write_text(text)
    assert sweep("--config-dir=conf experiment=mine strategy=fedavg partition=iid") == [8, 8, 8]
