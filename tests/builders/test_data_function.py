"""No way to split, sweep or resume lets a run train on a test row."""

import json
import os
import random
import subprocess
import sys
from importlib import import_module
from itertools import combinations

import numpy as np
import pytest

import fedlocal
from fedlocal.builders.data import build_dataset
from fedlocal.data.loaders.nodes.site_function import load_from_function
from fedlocal.settings.compose import compose
from tests.support.data.splits import (
    DRAW,
    RUN,
    WAYS,
    number_rows,
    read_losses,
    read_sets,
    split_plainly,
    watch_rows,
    write_function,
)
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

LOOP = "runtime=loop"
SWEEPS = {
    "seeds": f"seed=0,1 +dataset.noise=torch {LOOP}",
    "methods": f"strategy=fedavg,fedlocal.Method {LOOP}",
    "streamed": f"seed=1,2 +dataset.noise=numpy dataset.stream=true {LOOP}",
    "stacked": "lr=0.1,0.2 hydra/launcher=stacked",
    "forked": f"seed=0,1 hydra.launcher.n_jobs=2 {LOOP}",
}
QUICK = {
    ("seed_at_top", "seeds"),
    ("unseeded", "methods"),
    ("shuffled_list", "streamed"),
    ("own_generator", "stacked"),
}
TABLE = [
    pytest.param(way, sweep, marks=[] if (way, sweep) in QUICK else [pytest.mark.slow])
    for way in WAYS
    for sweep in SWEEPS
    if sweep != "forked" or sys.platform == "linux"
]
DIFFERENT = "equal dataset settings but get different data"
ENTROPY = "return cut(np.random.default_rng().permutation(60), noise)"


@pytest.fixture
def run(cli, monkeypatch):
    """Run a command that must succeed, and return what it has printed."""
    watch_rows(monkeypatch)

    def call(*arguments):
        outcome = cli(*" ".join(arguments).split())
        assert outcome.code == 0, outcome.err
        return outcome.out + outcome.err

    return call


@pytest.fixture
def load(here, monkeypatch):
    """Load the data of mine.py as one more job of this process does."""
    monkeypatch.syspath_prepend(here)
    cfg = compose("dataset=own dataset._target_=mine.load").cfg

    def call(seed=0, given=None):
        job = cfg.copy()
        job.seed = seed
        job.dataset = {"_target_": "mine.load", "validation_fraction": 0} | (given or {})
        return build_dataset(job)

    return call


def list_rows(data):
    return {"train": {*number_rows(data.x_train)}, "test": {*number_rows(data.x_test)}}


@pytest.mark.parametrize(("way", "sweep"), TABLE)
@pytest.mark.usefixtures("no_sweep_report")
def test_every_job_and_resume_has_the_split_of_a_plain_script(way, sweep, run, here):
    target = write_function(here, "mine", *WAYS[way])
    said = run("-m", *RUN, target, SWEEPS[sweep], "rounds=1 hydra.sweep.dir=sweep")
    said += run("resume=sweep/1 rounds=2")
    said += run("resume=sweep rounds=3")
    starts = read_sets(here / "sweep/0") + read_sets(here / "sweep/1")
    assert len(starts) == 4
    starts += [one for job in here.glob("sweep/[2-9]") for one in read_sets(job)]
    assert starts == [split_plainly(here / "mine.py")] * 7
    assert starts[0]["train"].isdisjoint(starts[0]["test"])
    assert DIFFERENT not in said


@pytest.mark.parametrize(
    "setting",
    [
        "dataset.validation_fraction=0.2 evaluate.clients=true",
        "dataset.folds=3 dataset.fold=1 dataset.seed=4",
        pytest.param("dataset.limit=16 strategy=fedlocal.Method", marks=pytest.mark.slow),
    ],
)
def test_the_sets_that_a_run_holds_out_stay_apart(setting, run, here):
    target = write_function(here, "mine", *WAYS["unseeded"])
    run(*RUN, LOOP, target, setting, "+dataset.noise=torch seed=3 rounds=1 hydra.run.dir=run")
    run("resume=run rounds=2")
    first, second = read_sets(here / "run")
    assert first == second
    assert all(a and b and a.isdisjoint(b) for a, b in combinations(first.values(), 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        "hydra/launcher=joblib hydra.launcher.n_jobs=2",
        "hydra/launcher=submitit_local hydra.launcher.timeout_min=5",
        "runtime=flower",
    ],
)
def test_other_processes_get_the_same_rows(setting, run, here):
    target = write_function(here, "mine", *WAYS["unseeded"])
    sweep = "-m", *RUN, target, "seed=1 dataset.seed=2 +dataset.noise=torch dtype=float64 rounds=2"
    run(*sweep, LOOP, "hydra.sweep.dir=near")
    run(*sweep, setting, "hydra.sweep.dir=far")
    near, far = (read_losses(here / name) for name in ("near", "far"))
    assert far == pytest.approx(near, abs=1e-12)


@pytest.mark.slow
def test_two_ranks_start_and_resume_on_the_rows_of_one_process(run, here):
    target = write_function(here, "mine", *WAYS["unseeded"])
    job = [*RUN, target, "seed=1", "+dataset.noise=torch", "dtype=float64"]
    run(*job, LOOP, "rounds=2 hydra.run.dir=near/0")
    torchrun = "-m torch.distributed.run --nproc-per-node 2 --master-addr 127.0.0.1 -m fedlocal"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    start = [*job, "runtime=distributed", "rounds=1", "hydra.run.dir=far/0"]
    for arguments in (start, ["resume=far/0", "rounds=2"]):
        command = [sys.executable, *torchrun.split(), *arguments]
        said = subprocess.check_output(command, env=environment, text=True, timeout=300)
        assert "2 processes" in said
    assert "resuming after round 1" in said
    assert read_losses(here / "far") == pytest.approx(read_losses(here / "near"), abs=1e-12)


@pytest.mark.parametrize("way", WAYS)
def test_the_seed_of_the_dataset_applies_unless_the_file_has_one(way, load, here):
    write_function(here, "mine", *WAYS[way])
    found = [load(seed, given={"noise": "torch", "seed": 5}) for seed in (0, 1)]
    found.append(load(2))
    assert [*map(list_rows, found)] == [split_plainly(here / "mine.py", at) for at in (5, 5, 0)]


@pytest.mark.parametrize("way", ["unseeded", "seed_at_top", "own_generator", "shuffled_list"])
def test_a_site_gets_the_split_of_a_plain_script(way, here):
    write_function(here, "mine", *WAYS[way])
    found = [list_rows(load_from_function("mine.py:load")) for _ in range(2)]
    assert found == [split_plainly(here / "mine.py")] * 2


@pytest.mark.parametrize(
    ("way", "noise", "follows"),
    [
        ("unseeded", "torch", True),
        ("seed_at_top", "torch", True),
        ("seed_inside", "numpy", True),
        ("seed_inside", "torch", False),
    ],
)
def test_transforms_follow_the_seed_unless_the_function_sets_one(way, noise, follows, load, here):
    write_function(here, "mine", *WAYS[way])
    given = {"noise": noise, "stream": False}
    draws = [tuple(load(at, given).x_train[:, 1].tolist()) for at in (1, 1, 0, 2)]
    assert draws[0] == draws[1]
    assert len({*draws}) == (3 if follows else 1)


def test_a_job_imports_once_calls_once_and_builds_its_model_from_that_import(run, here):
    (here / "net.py").write_text(
        "import torch\nfrom mine import CALLS\n"
        "def build(shape, outputs):\n    print('calls', CALLS)\n    return torch.nn.Linear(2, 4)\n"
    )
    write_function(here, "mine", "CALLS = []; print('imported')", f"CALLS.append(seed); {DRAW}")
    code = (here / "mine.py").read_text().replace('noise="none"', 'noise="torch", seed="own"')
    (here / "mine.py").write_text(code)
    command = *RUN, LOOP, "dataset._target_=mine.load model=own model._target_=net.build rounds=1"
    for more, seen in (("hydra.run.dir=a", "['own']"), ("hydra.run.dir=b dataset.seed=3", "[3]")):
        said = run(*command, more)
        assert said.count("imported") == 1
        assert f"calls {seen}" in said


def test_the_draws_of_a_library_at_its_first_import_move_no_row(load, here, monkeypatch):
    (libraries := here / "site-packages").mkdir()
    (libraries / "drawing.py").write_text("import torch\ntorch.rand(9)\n")
    monkeypatch.syspath_prepend(libraries)
    write_function(here, "mine", "import drawing", DRAW)
    assert list_rows(load()) == list_rows(load())


@pytest.mark.parametrize("place", [".", "site-packages"])
def test_a_seed_in_the_package_of_the_function_decides(place, load, here, monkeypatch):
    (package := here / place / "study").mkdir(parents=True)
    monkeypatch.syspath_prepend(package.parent)
    write_function(package, "data", "", DRAW)
    (package / "__init__.py").write_text("from . import seeding\n")
    found = [list_rows(load(given={"_target_": "study.data.load"})) for _ in range(2)]
    assert found == [split_plainly(package / "data.py", 7)] * 2


def test_a_file_that_runs_only_once_keeps_its_seed_and_warns(load, here, caplog):
    write_function(here, "mine", "open('once', 'x').close(); torch.manual_seed(42)", DRAW)
    assert list_rows(load()) == list_rows(load())
    assert caplog.text.count("cannot be imported again") == 1


def test_generators_that_the_file_leaves_alone_keep_their_states(load, here):
    write_function(here, "mine", *WAYS["seed_at_top"])
    np.random.seed(11)
    load(given={"noise": "numpy"})
    assert np.random.rand() == np.random.RandomState(11).rand()


def test_a_seed_of_another_type_is_refused(cli, here):
    target = write_function(here, "mine", *WAYS["unseeded"])
    assert "dataset.seed must be a whole number" in cli(*RUN, target, "dataset.seed=a").refused


@pytest.mark.parametrize("more", ["", "+dataset.noise=torch dataset.stream=false"])
@pytest.mark.usefixtures("no_sweep_report")
def test_a_job_with_other_data_is_refused_before_it_trains(more, run, cli, here):
    sweep = "-m", *RUN, LOOP, write_function(here, "mine", "", ENTROPY), "hydra.sweep.dir=sweep"
    assert DIFFERENT not in run(*sweep, more, "rounds=1 seed=0")
    refused = cli(*" ".join([*sweep, more, "rounds=1 seed=1"]).split())
    assert refused.code == 2 and DIFFERENT in refused.err and "Traceback" not in refused.err
    accepted = cli(*" ".join([*sweep, more, "rounds=1 seed=2 accept=[other_data]"]).split())
    # The sweep also checks the data of its first run.
    assert DIFFERENT in accepted.out + accepted.err and (here / "sweep/1/summary.json").exists()
    assert "cannot be rebuilt" in cli("resume=sweep/0", "rounds=2").err


@pytest.mark.usefixtures("no_sweep_report")
def test_private_jobs_are_compared_without_storing_a_digest(run, here):
    sweep = "-m", *RUN, LOOP, write_function(here, "mine", "", ENTROPY), "hydra.sweep.dir=sweep"
    assert DIFFERENT in run(*sweep, "rounds=1 lr=0.1,0.2 privacy=client accept=[other_data]")
    assert json.loads((here / "sweep/0/split.json").read_text())["digests"] == {}


@pytest.mark.slow
def test_stacked_jobs_share_a_batch_although_each_imports_its_components(run, here):
    top = """
from dataclasses import dataclass
from fedlocal.slots import Correction, Strategy
from fedlocal.slots.inner import SGD
from fedlocal.slots.period import period_of

@dataclass(frozen=True)
class Pull(Correction):
    def correct(self, grad, x, state, view):
        return grad + x

def pull(lr, period):
    return Strategy(inner=SGD(lr), period=period_of(period), correction=Pull())
"""
    sweep = "-m", *RUN, write_function(here, "mine", top, DRAW), "strategy=mine.pull lr=0.1,0.2"
    run(*sweep, "rounds=2 hydra/launcher=stacked hydra.sweep.dir=sweep")
    assert "stacked" in json.loads((here / "sweep/1/summary.json").read_text())["executor"]


def test_predict_rebuilds_the_split_and_leaves_the_caller_alone(run, here):
    lines = [f"{row % 7 / 3},{row % 11 / 3},{'ab'[row % 2]}" for row in range(60)]
    (here / "rows.csv").write_text("\n".join(["u,v,label", *lines]))
    body = "return csv('rows.csv', target='label', seed=random.randrange(999))"
    target = write_function(here, "mine", "from fedlocal.data import csv; random.seed(42)", body)
    run(*RUN, target, "strategy=fedlocal.Method rounds=1 hydra.run.dir=run")
    finished = fedlocal.predict("run", "rows.csv")
    (here / "run/summary.json").unlink()
    mine = import_module("mine")
    state = random.getstate()
    assert fedlocal.predict("run", "rows.csv").equals(finished)
    assert sys.modules["mine"] is mine
    assert random.getstate() == state
