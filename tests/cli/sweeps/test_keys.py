"""A key goes to the swept options that have it, and ranges give the decimals that were typed."""

import json

import pytest

from fedlocal import read_runs
from fedlocal.report.selection.groups import group_runs
from fedlocal.utils.files.reading import read_json
from hydra_plugins.fedlocal_sweeps import LocalLauncher

pytestmark = pytest.mark.extended

QUICK = ("-m", "rounds=1", "H=1", "K=2", "model=logistic", "hydra.sweep.dir=s")
RATIO = "uplink.compressor.ratio"
BASE = "partition@partition.base"
METHODS = """
import dataclasses, fedlocal

class Plain(fedlocal.Method):
    pass

@dataclasses.dataclass
class Pulled(fedlocal.Method):
    mu: float = 0.0

@dataclasses.dataclass
class Renamed(fedlocal.Method):
    prox_mu: float = 0.0
"""
STOPPER = """
import os

class Stopper:
    def on_round(self, snapshot):
        if snapshot.round == 3 and os.path.exists("stop"):
            raise LookupError("no tea")
"""
EXPERIMENTS = {
    "grid": "hydra: {sweeper: {params: {partition.alpha: '1,2'}}}",
    "typo": "hydra: {sweeper: {params: {partition.alpah: '1,2'}}}",
    "methods": "hydra: {sweeper: {params: {strategy: 'fedavg,fedprox'}}}",
    "nested": "defaults: [{override /partition: redundant}]\n"
    "hydra: {sweeper: {params: {partition@partition.base: 'iid,shards'}}}",
    "body": "defaults: [{override /uplink: topk}]\nuplink: {compressor: {ratio: 0.5}}",
}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture
def plan(cli, here, monkeypatch):
    """Return the outcome and the jobs of a sweep, without running them."""
    (here / "mine.py").write_text(METHODS)
    (here / "own/experiment").mkdir(parents=True)
    for name, text in EXPERIMENTS.items():
        (here / f"own/experiment/{name}.yaml").write_text(f"# @package _global_\n{text}\n")
    jobs = []

    def launch(self, job_overrides, initial_job_idx):
        jobs.extend(" ".join(x for x in job if "experiment=" not in x) for job in job_overrides)
        return []

    def run(line):
        path = [f"hydra.searchpath=[file://{here}/own]"] * ("experiment=" in line)
        return cli("-m", *line.split(), *path), jobs

    monkeypatch.setattr(LocalLauncher, "launch", launch)
    return run


@pytest.mark.parametrize(
    ("line", "expected", "message"),
    [
        (f"uplink=identity,topk {RATIO}=0.1,0.2",
         f"uplink=identity|uplink=topk {RATIO}=0.1|uplink=topk {RATIO}=0.2", "to uplink=identity"),
        ("strategy=mine.Plain,mine.Pulled strategy.mu=1",
         "strategy=mine.Plain|strategy=mine.Pulled strategy.mu=1", "to strategy=mine.Plain"),
        ("experiment=grid partition=iid", "partition=iid", "partition.alpha is dropped"),
        ("experiment=methods strategy.mu=1",
         "strategy=fedavg|strategy=fedprox strategy.mu=1", "to strategy=fedavg"),
        ("partition=iid,dirichlet ++partition.alpha=1",
         "partition=iid ++partition.alpha=1|partition=dirichlet ++partition.alpha=1", "2 jobs"),
        ("+x=sort(range(0.1,0.35,0.1),reverse=true)", "+x=0.25|+x=0.15|+x=0.05", "3 jobs"),
        ("+x=range(-0.3,0.15,0.1)", "+x=-0.3|+x=-0.2|+x=-0.1|+x=0.0|+x=0.1", "5 jobs"),
        ("experiment=nested partition=iid", "partition=iid", f"{BASE} is dropped"),
        slow(f"partition=iid,redundant {BASE}=iid,shards",
             f"partition=iid|partition=redundant {BASE}=iid|partition=redundant {BASE}=shards",
             "and not to partition=iid\n"),
        ("experiment=fl_simulator_cifar10 model=resnet18,mlp strategy=fedavg partition=iid",
             "strategy=fedavg model=resnet18 partition=iid|strategy=fedavg model=mlp partition=iid",
             "2 jobs"),
        slow("strategy=fedavg,own strategy._target_=mine.Pulled strategy.mu=1",
             "strategy=fedavg|strategy=own strategy._target_=mine.Pulled strategy.mu=1",
             "to strategy=fedavg"),
        slow(f"strategy=fedavg,double_compression {RATIO}=0.1",
             f"strategy=fedavg|strategy=double_compression {RATIO}=0.1", "to strategy=fedavg"),
        slow(f"experiment=body uplink=identity,topk {RATIO}=0.1",
             f"uplink=identity|uplink=topk {RATIO}=0.1", "to uplink=identity"),
        slow("strategy=fedavg,fedopt strategy.optimizer=yogi",
             "strategy=fedavg|strategy=fedopt strategy.optimizer=yogi", "to strategy=fedavg"),
        slow("inner=sgd,adam inner.eps=null",
             "inner=sgd|inner=adam inner.eps=null", "to inner=sgd"),
        slow("mixing=none,median mixing.f=1",
             "mixing=none mixing.f=1|mixing=median mixing.f=1", "2 jobs"),
        slow(f"uplink=topk,qtopk {RATIO}=0.1 uplink.compressor.sparsifier.ratio=0.1",
             f"uplink=topk {RATIO}=0.1|uplink=qtopk uplink.compressor.sparsifier.ratio=0.1",
             "to uplink=qtopk"),
    ],
)  # fmt: skip
def test_the_jobs_of_a_sweep(plan, line, expected, message):
    outcome, jobs = plan(line)
    assert (outcome.code, outcome.err) == (0, "")
    assert jobs == expected.split("|")
    assert message in outcome.out


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("strategy=fedavg,bmuf strategy.momentum=0.9", "strategy.local_momentum, so leaving"),
        (f"uplink=topk,qtopk {RATIO}=0.1", "there is uplink.compressor.sparsifier.ratio"),
        slow("experiment=body uplink=topk,qtopk", "there is uplink.compressor.sparsifier.ratio"),
        slow("strategy=fedprox,mine.Renamed strategy.mu=1", "there is strategy.prox_mu"),
        slow("partition=iid,shards partition.alpha=1", "there is no key partition.alpha"),
        slow("partition=iid,dirchlet partition.alpha=1", "there is no partition=dirchlet"),
        slow(f"partition=iid,shards {BASE}=iid", BASE),
        slow("experiment=typo partition=iid", "there is no key partition.alpah"),
        slow("experiment=grid partition=iid partition.alpha=3", "there is no key partition.alpha"),
    ],
)
def test_an_unknown_key_or_an_unequal_comparison_is_refused(plan, line, message):
    outcome, jobs = plan(line)
    assert message in outcome.refused
    assert not jobs


@pytest.mark.parametrize(
    "launcher",
    ["local", *map(slow, ["stacked", "basic", "joblib hydra.launcher.n_jobs=2", "submitit_local"])],
)
def test_iid_runs_once_beside_dirichlet(cli, shell, here, launcher):
    grid = "partition=iid,dirichlet", "partition.alpha=0.1,1"
    run = shell if launcher.startswith(("joblib", "submitit")) else cli
    outcome = run(*QUICK, *grid, *f"hydra/launcher={launcher}".split())
    assert outcome.code == 0 and outcome.out.startswith("3 jobs")
    runs = read_runs([here / "s"])
    assert [run.summary["config"]["partition"].get("alpha") for run in runs] == [None, 0.1, 1]
    for text in (outcome.out, (here / "s/summary.md").read_text()):
        assert "partition=iid did not get partition.alpha." in text


def list_last_inexact_value(override):
    if not override.is_sweep_override():
        return [override.input_line.partition("=")[2]]
    return [*override.sweep_string_iterator()][-1:]


@pytest.mark.parametrize(
    ("key", "values", "exact"),
    [("lr", "range(0.1,0.35,0.1)", "0.3"), ("strategy.weight_decay", "range(0.9,-0.1,-0.3)", "0")],
)
def test_an_inexact_value_of_format_6_is_the_exact_one(cli, here, monkeypatch, key, values, exact):
    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.cli.sweeps.values.list_values", list_last_inexact_value)
        patch.setattr("fedlocal.jobs.provenance.FORMAT", 6)
        assert cli(*QUICK, f"{key}={values}").code == 0
    summary = read_json(path := here / "s/0/summary.json")
    assert float(summary["overrides"][-1].partition("=")[2]) != float(exact)
    path.write_text(json.dumps(summary | {"format": 6}))
    for name in ("0/SHA256SUMS", "plan.json"):
        (here / "s" / name).unlink()
    job = [*QUICK[1:-1], f"{key}={float(exact)}"]
    assert "1 of 2 runs are in s" in cli(*QUICK, job[-1], "seed=1,0").out
    assert [group.size for group in group_runs(read_runs([here / "s"]))] == [2]


def test_a_key_that_all_jobs_drop_gets_one_plain_line(cli, here):
    grid = "experiment=redundancy", "partition=iid", "faults=none", "seed=0,1", "steps=1"
    outcome = cli(*QUICK, *grid)
    assert (outcome.code, outcome.err) == (0, "")
    line = f"partition=iid runs without the experiment's {BASE}, which it does not have"
    assert [one for one in outcome.out.splitlines() if "runs without" in one] == [line]
    assert len(read_runs([here / "s"])) == 2


def test_the_table_names_an_option_without_a_key_of_the_experiment(cli, here):
    (here / "own/experiment").mkdir(parents=True)
    (here / "own/experiment/body.yaml").write_text(f"# @package _global_\n{EXPERIMENTS['body']}")
    outcome = cli("--config-dir=own", *QUICK, "experiment=body", "uplink=identity,topk")
    assert outcome.code == 0, outcome.err
    table = (here / "s/summary.md").read_text()
    assert "uplink=identity did not get uplink.compressor.ratio." in table


def test_a_typed_nested_choice_that_no_option_has_is_an_error(plan):
    outcome, _ = plan(f"experiment=nested partition=iid {BASE}=shards,dirichlet")
    assert outcome.code == 2 and BASE in outcome.err


def test_a_refused_setting_does_not_spoil_later_resumes(cli, here):
    assert cli(*QUICK, "strategy=fedavg,vrl_sgd").code == 0
    record = (here / "s/plan.json").read_bytes()
    messages = {
        "lr=-1": "lr must be",
        "evaluate.evry=3": "there is no key evaluate.evry",
        "evaluate.every=-3": "evaluate.every and evaluate.batch_size must be >= 1",
    }
    for setting, message in messages.items():
        refused = cli("resume=s", setting)
        assert refused.code == 2 and message in refused.err
        assert (here / "s/plan.json").read_bytes() == record
    assert cli("resume=s").code == 0


def test_a_sweep_keeps_the_settings_that_its_failed_jobs_trained_with(cli, here):
    (here / "stopper.py").write_text(STOPPER)
    assert cli(*QUICK, "seed=0,1", "+callbacks.own._target_=stopper.Stopper").code == 0
    (here / "stop").touch()
    failed = cli("resume=s", "rounds=4", "without.rounds=1")
    assert all(f"job {job} (seed={job}): LookupError: no tea" in failed.err for job in (0, 1))
    (here / "stop").unlink()
    assert cli("resume=s").code == 0
    assert [run.summary["round"] for run in read_runs([here / "s"])] == [4, 4]
