"""Every entry point stores a run's warnings in that run's folder."""

import logging
import pickle
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

import fedlocal
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.engine import runtime
from fedlocal.flower.server_app import app as server_app
from fedlocal.runs import warnings_file
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.runtime.stacked import batcher
from fedlocal.utils import run_warnings
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.run_warnings import get_logger, warn
from partitions import classes_per_client
from strategies import local_sgd, scaffold
from tests.support.flower.lab import Lab
from tests.support.run_folders import digests
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]
log = get_logger("fedlocal.somewhere")

QUICK = ("model=logistic", "K=2", "H=1", "rounds=2", "device=cpu")
PRIVATE = ("privacy=client", "privacy.noise=2", "strategy=fedavg")
TABLE = ("dataset=csv", "dataset.path=t.csv", "dataset.target=y", "dataset.client=site")
METHOD = """
import fedlocal
from fedlocal.utils.run_warnings import warn

warn("an import of ${old}", FutureWarning)

class Mine(fedlocal.Method):
    def agregate(self, server, replies):
        pass

    def train(self, client, message):
        warn(f"client {client.id} trains")
        return super().train(client, message)
"""


def read_text(folder):
    return "\n".join(read_warnings(Path(folder)))


def simulate(method, rounds, **options):
    clients = [(torch.eye(2), torch.arange(2))] * 2
    torch.manual_seed(0)
    return fedlocal.simulate(
        torch.nn.Linear(2, 2), clients, method, rounds, device="cpu", **options
    )


def warn_of_round(row):
    log.warning("round %d", row["round"])


@pytest.mark.parametrize(
    "launcher",
    [
        "hydra/launcher=stacked",
        "hydra.launcher.n_jobs=2",
        pytest.param("hydra/launcher=local", marks=pytest.mark.slow),
        pytest.param("hydra/launcher=joblib", marks=pytest.mark.slow),
    ],
)
def test_each_job_gets_its_own_and_the_shared_warnings(launcher, cli, here):
    (here / "mine.py").write_text(METHOD)
    rows = (f"{n * 7 % 101},{n % 3},{'aA'[n % 2]},{'pq'[n % 3 % 2]}\n" for n in range(80))
    (here / "t.csv").write_text("u,x,site,y\n" + "".join(rows))
    swept = "strategy=mine.Mine,fedavg", "seed=0,1", "+per_strategy.fedprox.lr=1"
    outcome = cli(
        "-m", *QUICK, *TABLE, "accept=[similar_names]", *swept, launcher, "hydra.sweep.dir=s"
    )
    assert outcome.code == 0, outcome.err
    listed = (here / "s/warnings.md").read_text().splitlines()
    expected = {
        "- runs 0, 1": ["not a hook", "FutureWarning: an import", "client 1 trains"],
        "- all runs": ["the same name", "no run has"],
    }
    for runs, texts in expected.items():
        for text in texts:
            assert [line.partition(":")[0] for line in listed if text in line] == [runs], text


@pytest.mark.usefixtures("no_sweep_report")
def test_a_batch_warns_only_its_own_jobs(cli, monkeypatch):
    def train(*arguments, original=batcher._train_stacked_cohorts):
        warn("in a batch")
        return original(*arguments)

    monkeypatch.setattr(batcher, "_train_stacked_cohorts", train)
    swept = "strategy=fedavg,scaffold", "+per_strategy.fedavg.lr=0.1,0.2"
    assert cli("-m", *QUICK, *swept, "hydra/launcher=stacked", "hydra.sweep.dir=s").code == 0
    texts = [read_text(f"s/{job}") for job in range(3)]
    assert ["in a batch" in text for text in texts] == [True, True, False]
    assert ["one by one" in text for text in texts] == [False, False, True]


def test_a_resume_adds_warnings_and_a_reuse_changes_nothing(cli, here):
    assert cli(*QUICK, "guard.loss=1.001", "lr=50", "hydra.run.dir=run").code == 0
    first = read_text("run")
    assert "round 2: the clients' loss" in first
    assert cli("resume=run", "rounds=3").code == 0
    assert read_text("run").startswith(f"{first}\nround 3: the clients' loss")
    before = digests(here / "run")
    assert "finished before" in cli("resume=run").out
    assert digests(here / "run") == before
    for name in (here / "run/SHA256SUMS").read_text().split()[1::2]:
        verify_checksum(here / "run" / name)


@pytest.mark.parametrize("method", [local_sgd(0.1, 1), fedlocal.Method(lr=0.1, period=1)])
def test_simulate_keeps_warnings_across_resumes_and_in_its_result(method, tmp_path):
    simulate(method, 1, resume=tmp_path / "run", on_round=warn_of_round, workers=1)
    result = simulate(method, 2, resume=tmp_path / "run", on_round=warn_of_round)
    quiet = simulate(method, 1)
    saved = pickle.loads(pickle.dumps(result)).save(tmp_path / "saved")
    expected = {
        "workers has no effect without stream=True": "UserWarning",
        "round 1": "log",
        "round 2": "log",
    }
    assert read_warnings(saved) == read_warnings(tmp_path / "run") == expected
    assert not (quiet.save(saved) / "warnings.json").exists()


def test_the_next_call_stores_the_warnings_of_its_preparation(here):
    classes_per_client(torch.arange(10).numpy(), num_clients=2, seed=0, classes=2)
    simulate(scaffold(0.1, 1, option="I", form="niid_bench"), 1, resume="first")
    simulate(local_sgd(0.1, 1), 1, resume="second")
    stored = read_warnings(here / "first")
    assert [*stored.values()] == ["log", "UserWarning"]
    assert read_text("first").startswith("before the run: partition.classes=2 cannot be kept")
    assert read_text("second") == ""


def test_a_warning_below_the_level_of_logging_is_stored_and_not_shown(here, caplog):
    caplog.set_level(logging.ERROR, "fedlocal")
    simulate(local_sgd(0.1, 1), 1, resume="run", on_round=warn_of_round)
    assert "round 1" in read_text("run")
    assert not caplog.records


def test_a_job_that_fails_before_its_first_round_keeps_its_warnings(cli, here, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.cli.job_output.print_job_startup_notes", None)
        assert cli(*QUICK, "+unread=1", "hydra.run.dir=run").code == 1
    assert "nothing reads" in read_text("run")
    assert cli(*QUICK, "hydra.run.dir=run").code == 0
    assert read_text("run") == ""


def test_a_failed_run_keeps_its_warnings_until_another_run_replaces_it(tmp_path):
    with warnings.catch_warnings(action="error"), pytest.raises(UserWarning):
        simulate(local_sgd(0.1, 1), 1, resume=tmp_path, on_round=lambda row: warn("fatal"))
    assert read_text(tmp_path) == "fatal"
    simulate(local_sgd(0.2, 1), 1, resume=tmp_path)
    assert read_text(tmp_path) == ""


def test_a_private_run_has_its_warnings_in_one_protected_file(cli, here):
    private = "privacy=client", "privacy.noise=2", "+unread=1", "strategy=fedavg"
    assert cli("-m", *QUICK, *private, "hydra.sweep.dir=s").code == 0
    files = [one for one in here.rglob("*.*") if one.is_file()]
    assert [one.name for one in files if b"nothing reads" in one.read_bytes()] == ["warnings.json"]
    count = len(read_warnings(here / "s/0"))
    assert (here / "s/warnings.md").read_text().startswith(f"- run 0: {count} warning")
    privacy = fedlocal.ClientPrivacy(clip=1.0, noise=2.0)
    simulate(local_sgd(0.1, 1), 1, privacy=privacy, resume="a", on_round=warn_of_round).save("b")
    assert [one.stat().st_mode & 0o777 for one in here.rglob("warnings.json")] == [0o600] * 3


def test_the_engine_merges_the_warnings_of_command_server_and_nodes(cli, here, monkeypatch):
    def run_job(self, config, composed, engine, *others):
        log.warning("of command %s", self.scratch)
        run_in_process(server_app, client_app, engine.supernodes, config)

    monkeypatch.setattr(runtime.SharedEngine, "run_job", run_job)
    monkeypatch.setattr(runtime, "find_spec", lambda name: True)
    (here / "mine.py").write_text(METHOD)
    outcome = cli(*QUICK, "strategy=mine.Mine", "runtime=flower", "hydra.run.dir=run")
    assert outcome.code == 0, outcome.err
    stored = read_text("run")
    for text in ("of command", "not a hook", "client 0 trains", "client 1 trains"):
        assert stored.count(text) == 1
    assert cli("resume=run").code == 0
    assert read_text("run") == stored


@pytest.mark.integration
@pytest.mark.slow
def test_the_warnings_of_real_nodes_are_stored(start, here):
    (here / "mine.py").write_text(METHOD)
    process = start(*QUICK, "strategy=mine.Mine", "runtime=flower", "hydra.run.dir=run")
    output = process.communicate(timeout=500)
    assert process.returncode == 0, output
    for text in ("not a hook", "client 0 trains", "client 1 trains"):
        assert read_text("run").count(text) == 1


def test_a_sites_warnings_stay_at_the_site(here, monkeypatch):
    (here / "mine.py").write_text(METHOD)
    monkeypatch.syspath_prepend(here)
    lab = Lab(here, {"north": 40, "south": 30})
    lab.run("rounds=2 strategy=mine.Mine")
    assert "not a hook" in read_text(lab.folder)
    assert "trains" not in read_text(lab.folder)
    logs = [(here / name / "events.log").read_text() for name in lab.names]
    assert [text.count("warning: client 1 trains") for text in logs] == [0, 1]


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("is_command", [False, True])
def test_a_pool_warns_each_run_until_one_was_private(
    is_command, is_private, cli, here, monkeypatch
):
    def warn_in_pool(*arguments):
        pool.submit(log.warning, "in a thread").result()

    monkeypatch.setattr(run_warnings, "_router", run_warnings._ThreadWarningRouter())
    monkeypatch.setattr("fedlocal.jobs.run.auto_set_thread_count", warn_in_pool)
    with ThreadPoolExecutor(1) as pool:
        if is_command:
            assert cli(*QUICK, *PRIVATE * is_private, "hydra.run.dir=a").code == 0
        else:
            privacy = fedlocal.ClientPrivacy(clip=1.0, noise=2.0) if is_private else None
            simulate(local_sgd(0.1, 1), 1, privacy=privacy, resume="a", on_round=warn_in_pool)
        simulate(local_sgd(0.1, 1), 1, resume="b", on_round=warn_in_pool)
    assert "in a thread" in read_text("a")
    assert ("in a thread" in read_text("b")) != is_private


@pytest.mark.parametrize("privacy", [pytest.param((), marks=pytest.mark.slow), PRIVATE])
def test_a_reuse_stores_its_warning_once_if_it_can(privacy, cli, here, monkeypatch):
    command = *QUICK, *privacy, "hydra.run.dir=run"
    path = here / "run/warnings.json"
    assert cli(*command).code == 0
    sums = (here / "run/SHA256SUMS").read_text()
    with monkeypatch.context() as patch:
        patch.setattr(warnings_file, "write_atomically", Mock(side_effect=PermissionError))
        assert cli(*command, "scoring.ignore_index=0").code == 0
    assert "is finished" not in read_text("run")
    assert cli(*command, "scoring.ignore_index=0").code == 0
    assert "the run is finished and keeps its scores" in read_text("run")
    written = path.stat()
    assert (written.st_mode & 0o777 == 0o600) == bool(privacy)
    assert cli(*command, "scoring.ignore_index=0").code == 0
    assert path.stat().st_mtime_ns == written.st_mtime_ns
    assert (here / "run/SHA256SUMS").read_text() == sums
    for name in sums.split()[1::2]:
        verify_checksum(here / "run" / name)


@pytest.mark.parametrize(
    ("classes", "loss", "warning"),
    [
        (2, "loss=bce", ""),
        (3, "loss=mae", ""),
        (2, "loss=own loss._target_=torch.nn.BCEWithLogitsLoss", ""),
        (2, "loss=own loss._target_=torch.nn.CrossEntropyLoss", "not act like a classifier's"),
        (3, "loss=own loss._target_=torch.nn.CrossEntropyLoss", "read for regression"),
    ],
)
def test_float_labels_are_quiet_if_the_stated_loss_takes_them(classes, loss, warning, cli, here):
    code = f"import torch\ndef load(): return torch.randn(80, 3), torch.arange(80.0) % {classes}"
    (here / "mine.py").write_text(code)
    data = "dataset=own", "dataset._target_=mine.load", "partition=iid"
    assert cli(*QUICK, *data, *loss.split(), "hydra.run.dir=run").code == 0
    assert warning in read_text("run")
    assert bool(read_text("run")) == bool(warning)
