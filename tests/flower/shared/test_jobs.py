"""Jobs of a sweep share an engine, and nothing passes from one job to the next."""

import csv
import json
import stat
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from fedlocal.flower.engine import runtime
from fedlocal.flower.engine.shared import JobFolder
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.utils.machine.device import MEMORY_SHARE_VARIABLE
from tests.support.flower.forked_engine import forked_engines  # noqa: F401 - fixture
from tests.support.flower.stateful_code import (
    SINGLE_USE,
    read_facts,
    read_hashes,
    read_summaries,
    write_stateful_code,
)

pytestmark = pytest.mark.extended

QUICK = "runtime=flower", "dataset=synthetic", "K=4", "H=2", "rounds=1"
MINE = "strategy=mine.Mine", "model=logistic"
START = "starting Flower's engine, which takes half a minute or more\n"
NEW_ENGINE = "WARNING: the job gets a new engine: "


@pytest.fixture
def engines(forked_engines):  # noqa: F811
    return forked_engines


@pytest.fixture
def sweep(cli, here, engines):
    write_stateful_code(here)

    def run(*overrides, folder="sweep", code=0):
        engines.clear()
        outcome = cli("-m", *QUICK, *overrides, f"hydra.sweep.dir={folder}")
        assert outcome.code == code, outcome.out + outcome.err
        assert outcome.out.count(START) == len(engines)
        return outcome

    return run


@pytest.mark.slow  # CI's sweep on the real engine compares the bits of its jobs too
def test_every_job_equals_the_job_alone_in_any_order(sweep, engines):
    model = "model=own", "model._target_=nets.build", "+model.tag=${strategy._target_}"
    common = *model, "uplink=topk", "rounds=2"
    sweep(*common, "strategy=vrl_sgd,fedavg", "runtime.reuse=false", folder="alone")
    assert len(engines) == 2
    sweep(*common, "strategy=vrl_sgd,fedavg", folder="forward")
    assert len(engines) == 1
    sweep(*common, "strategy=fedavg,vrl_sgd", folder="backward")
    alone = read_hashes(Path("alone"))
    assert len({*alone}) == 2
    assert read_hashes(Path("forward")) == alone == read_hashes(Path("backward"))[::-1]


@pytest.mark.slow
def test_private_jobs_have_their_own_accounts(sweep):
    common = "model=logistic", "strategy=fedavg", "privacy=client", "privacy.noise=2,3"
    common += ("privacy.seed=0",)
    sweep(*common, "runtime.reuse=false", folder="alone")
    sweep(*common)
    alone, shared = (read_summaries(Path(name)) for name in ("alone", "sweep"))
    for key in ("params_sha256", "epsilon"):
        assert [one[key] for one in shared] == [one[key] for one in alone]
    assert shared[0]["epsilon"] > shared[1]["epsilon"]


@pytest.mark.slow
def test_masked_jobs_have_their_own_keys(sweep, engines, monkeypatch):
    folders = []
    write = runtime.write_throwaway_keys

    def record(folder, count):
        assert not any(one.exists() for one in folders)
        folders.append(folder)
        write(folder, count)

    monkeypatch.setattr(runtime, "write_throwaway_keys", record)
    common = "model=logistic", "strategy=fedavg", "runtime.supernodes=3", "K=3", "batch_order=round"
    sweep(*common, "runtime.secure_aggregation=true,false", "seed=0,1")
    losses = [summary["train_loss"] for summary in read_summaries(Path("sweep"))]
    assert losses[:2] == pytest.approx(losses[2:], rel=1e-4) and losses[0] != losses[1]
    assert len(engines) == 1 and len({*folders}) == 2


@pytest.mark.parametrize(
    "swept",
    [
        "runtime.supernodes=2,3",
        pytest.param("runtime.cpus=1,2", marks=pytest.mark.slow),
        pytest.param("+hydra.job.env_set.JOB=${hydra.job.num}", marks=pytest.mark.slow),
    ],
)
def test_a_job_with_other_needs_starts_a_new_engine(sweep, engines, swept):
    seeds = "seed=0,1" if "env_set" in swept else "seed=0"
    sweep("model=logistic", swept, seeds)
    assert len(engines) == 2 == len(read_hashes(Path("sweep")))


def test_a_job_brings_its_folder_and_share_of_memory_and_frees_its_modules(
    sweep, engines, here, monkeypatch
):
    environments = iter([{MEMORY_SHARE_VARIABLE: "0.5"}, {MEMORY_SHARE_VARIABLE: "0.25"}, {}])
    assign = runtime.assign_gpus
    monkeypatch.delenv(MEMORY_SHARE_VARIABLE, raising=False)
    monkeypatch.setattr(
        runtime, "assign_gpus", lambda *all: replace(assign(*all), environment=next(environments))
    )
    monkeypatch.delattr(json, "tables", raising=False)
    sweep(*MINE, "+strategy.act=report", "seed=0,1,2", "hydra.job.chdir=true")
    facts = read_facts(here)
    assert len(engines) == 1
    assert [one["share"] for one in facts] == ["0.5", "0.25", None]
    assert [one["directory"] for one in facts] == [str(here / f"sweep/{job}") for job in range(3)]
    # The forked engine also has the table of the command.
    assert [one["tables"] for one in facts] == [facts[0]["tables"]] * 3


def test_warnings_and_tracker_runs_stay_in_their_job(sweep, engines, here):
    sweep(*MINE, "+strategy.act=warn,track", "seed=0,1")
    stored = [read_warnings(Path("sweep", job)) for job in "0123"]
    assert ["a warning of the node" in one for one in stored] == [True, True, False, False]
    assert read_facts(here) == [{"open_run": False}] * 2 and len(engines) == 1


def test_a_file_that_cannot_run_twice_gives_each_job_a_new_engine(sweep, engines, here):
    (here / "late.py").write_text(SINGLE_USE)
    out = sweep(*MINE, "+strategy.act=import", "seed=0,1").out
    assert f"{NEW_ENGINE}late cannot be imported again: the name is taken\n" in out
    assert len(engines) == 2 == len(read_hashes(Path("sweep")))


def test_a_finished_jobs_files_are_not_run_again(sweep, here):
    (here / "late.py").write_text("open('imports.txt', 'a').write('.')\n")
    sweep(*MINE, "+strategy.act=import,other", "hydra.job.chdir=true")
    assert [path.read_text() for path in here.glob("sweep/*/imports.txt")] == ["."]


def test_an_engine_that_has_died_between_jobs_is_replaced(sweep, engines, monkeypatch):
    submit = JobFolder.submit_job
    others = {*psutil.Process().children()}

    def kill_and_submit(self, job):
        for child in {*psutil.Process().children()} - others:
            child.kill()
        submit(self, job)

    monkeypatch.setattr(JobFolder, "submit_job", kill_and_submit)
    out = sweep("model=logistic", "seed=0,1").out
    assert f"{NEW_ENGINE}the engine has ended since the last job" in out
    assert len(engines) == 2 == len(read_hashes(Path("sweep")))


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (("seed=0,1", "hydra/launcher=stacked"), "start job job end"),
        (("seed=0,1", "runtime=flower,vmapped"), "start job end start job end"),
        (("seed=0", "runtime.reuse=true,false"), "start job end start job end"),
        (
            ("seed=0,1", "runtime._target_=own.Engine", "runtime.reuse=false"),
            "start job end start job end",
        ),
        (
            ("dataset=synthetic,digits", "strategy=fedavg,fedlocal.Method"),
            "start job job job job end",
        ),
    ],
)
def test_an_engine_runs_only_while_jobs_need_it(cli, here, monkeypatch, overrides, expected):
    events = []

    def record(app, engine, on_line):
        events.append("start")
        folder = JobFolder(app.parent)
        try:
            while folder.has_job():
                events.append("job")
                folder.set_obstacle("")
                folder.complete_job()
                yield
                yield
        finally:
            events.append("end")

    monkeypatch.setattr("fedlocal.flower.engine.engine._run_app_once", record)
    monkeypatch.setattr(runtime, "find_spec", lambda name: True)
    (here / "own.py").write_text(
        "from fedlocal.flower import FlowerEngine\n"
        "class Engine(FlowerEngine):\n"
        "    def __init__(self, **settings): super().__init__(**settings)\n"
    )
    # The jobs then fail, since this engine writes no results.
    keys = [one.partition("=")[0] for one in overrides]
    common = [one for one in QUICK if one.partition("=")[0] not in keys]
    cli("-m", *common, "model=logistic", *overrides)
    assert " ".join(events) == expected


def test_a_failure_stays_in_its_job(sweep, engines):
    outcome = sweep(*MINE, "+strategy.act=first,raise,second,third", code=1)
    assert "LookupError: no tea" in outcome.err
    assert not Path("sweep/1/summary.json").exists()
    first, *later = read_hashes(Path("sweep"))
    assert later == [first] * 2 and len(engines) == 2


@pytest.mark.filterwarnings("ignore")  # of the libraries that Optuna imports
def test_a_search_and_a_resumed_sweep_share_an_engine(sweep, cli, engines):
    search = "hydra/sweeper=optuna", "hydra.sweeper.n_jobs=1", "hydra.sweeper.n_trials=2"
    sweep(
        "model=logistic",
        *search,
        "goal.metric=train_loss",
        "lr=interval(0.01,0.1)",
        folder="search",
    )
    assert len(engines) == 1 and len(read_hashes(Path("search"))) == 2
    sweep("model=logistic", "seed=0,1")
    engines.clear()
    assert cli("resume=sweep", "rounds=2").code == 0
    assert len(engines) == 1
    assert [summary["round"] for summary in read_summaries(Path("sweep"))] == [2, 2, 1, 1]


def test_resumes_and_reports_ignore_reuse(sweep, cli, engines):
    sweep("model=logistic", "seed=0,1,2")
    hashes = read_hashes(Path("sweep"))
    for job in (1, 2):
        Path(f"sweep/{job}/summary.json").unlink()
    # The copy of conf/ in a sweep of 0.9 lacks the key.
    stored = json.loads(Path("sweep/stored_conf.json").read_text())
    option = stored["files"]["runtime/flower.yaml"]
    assert "reuse: true\n" in option
    stored["files"]["runtime/flower.yaml"] = option.replace("reuse: true\n", "")
    Path("sweep/stored_conf.json").write_text(json.dumps(stored | {"fedlocal": "0.9.0"}))
    engines.clear()
    outcome = cli("resume=sweep", "+runtime.reuse=false")
    assert outcome.code == 0, outcome.err
    assert len(engines) == 2 and read_hashes(Path("sweep")) == hashes
    assert read_summaries(Path("sweep"))[1]["config"]["runtime"]["reuse"] is False
    with open("sweep/groups.csv", newline="") as file:
        assert len([*csv.DictReader(file)]) == 1
    assert "reuse" not in Path("sweep/groups.md").read_text()


def test_only_the_owner_can_open_the_folder_of_jobs(sweep, monkeypatch):
    modes = {}
    submit = JobFolder.submit_job

    def record(self, job):
        modes[self.path] = stat.S_IMODE(self.path.stat().st_mode)
        submit(self, job)

    monkeypatch.setattr(JobFolder, "submit_job", record)
    sweep("model=logistic", "seed=0")
    assert [*modes.values()] == [0o700] and not any(path.exists() for path in modes)


def test_reuse_is_true_or_false(cli):
    assert "runtime.reuse must be true or false, got 2" in cli(*QUICK, "runtime.reuse=2").refused
