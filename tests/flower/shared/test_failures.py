"""On the engine, a round counts only with all its replies; a failed one is repeated once."""

import errno
import json
from pathlib import Path

import pytest
from flwr.app import Error, Message, RecordDict
from flwr.clientapp import ClientApp

from fedlocal import read_rows, read_runs
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.node.node import Node
from fedlocal.flower.protocol.transport import NodesMissing, read_last_error_line
from fedlocal.flower.server_app import app as server_app
from fedlocal.flower.user_app.inprocess import InProcessGrid
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.runs.warnings_file import read_warnings
from tests.support.flower.forked_engine import forked_engines  # noqa: F401 - fixture
from tests.support.flower.stateful_code import read_hashes, write_stateful_code

pytestmark = pytest.mark.extended

QUICK = "runtime=flower dataset=synthetic model=logistic K=4 H=2 rounds=3"
FAILING_MODEL = """
import traceback, torch


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        # Only in a node's round, and not in the checks of a build.
        if any(frame.name == "respond" for frame in traceback.extract_stack()):
            raise KeyError("hiden")
        return super().forward(x.flatten(1))
"""
MINE = *QUICK.split(), "strategy=mine.Mine"


def test_a_failure_that_passes_changes_no_bit(cli, here, forked_engines):  # noqa: F811
    write_stateful_code(here)
    outcome = cli("-m", *MINE, "+strategy.act=calm,die_once,raise_once", "hydra.sweep.dir=s")
    assert outcome.code == 0 and len(forked_engines) == 3, outcome.out + outcome.err
    first, *others = read_hashes(Path("s"))
    assert others == [first] * 2
    for job, cause in (("1", "processes have ended"), ("2", "MemoryError: no room")):
        (warning,) = (one for one in read_warnings(Path("s", job)) if "new engine" in one)
        assert warning.startswith("round 2 is repeated") and cause in warning


def test_a_round_that_fails_twice_fails_the_job_until_a_resume(cli, here, forked_engines):  # noqa: F811
    write_stateful_code(here)
    outcome = cli(*MINE, "+strategy.act=fill", "hydra.run.dir=run")
    assert outcome.code == 1 and len(forked_engines) == 2
    assert "round 2 has failed twice" in outcome.err and "Traceback" not in outcome.err
    assert "No space left on device" in Path("run/error.txt").read_text()
    Path("freed").touch()
    assert cli("resume=run").code == 0
    assert [row["answered"] for row in read_rows(Path("run"))] == [4] * 3


def test_an_error_of_the_users_model_has_its_line(cli, here, forked_engines):  # noqa: F811
    (here / "net.py").write_text(FAILING_MODEL)
    model = "model=own", "model._target_=net.Net", "runtime.inner.program=direct"
    outcome = cli("runtime=flower", "K=2", "H=1", "rounds=2", *model, "hydra.run.dir=run")
    assert outcome.code == 1, outcome.err
    assert "net.py, line 12: KeyError: 'hiden'" in outcome.err.splitlines()[-1]


def test_a_full_disk_of_the_server_is_one_line(cli, here, forked_engines, monkeypatch):  # noqa: F811
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr("fedlocal.runs.driver.save_checkpoint", fail)
    assert "No space left on device. Fix this" in cli(*QUICK.split()).err.splitlines()[0]


def test_a_private_run_pays_for_the_repeated_round(cli, here, forked_engines, monkeypatch):  # noqa: F811
    train = Node.train

    def fail_once(self, store, delivery, positions):
        if delivery.plan.round_index == 1 and not Path("failed").exists():
            Path("failed").touch()
            raise MemoryError
        return train(self, store, delivery, positions)

    monkeypatch.setattr(Node, "train", fail_once)
    private = "strategy=fedavg", "privacy=client", "privacy.noise=2", "privacy.seed=0"
    assert cli("-m", *QUICK.split(), *private, "name=a,b", "hydra.sweep.dir=s").code == 0
    failed, whole = (json.loads(Path("s", job, "summary.json").read_text()) for job in "01")
    assert failed["privacy"]["epsilon"] > whole["privacy"]["epsilon"]
    assert failed["params_sha256"] != whole["params_sha256"]


def run_on_engine(folder, overrides="", lost_round=None):
    def carry(message):
        data = message.metadata
        is_lost = data.group_id == lost_round and data.src_node_id == min(senders or [0])
        senders.update([data.src_node_id] if data.reply_to_message_id else [])
        return () if is_lost else (message,)

    senders = set()
    line = f"{QUICK} strategy=fedavg {overrides}"
    config = {"overrides": line, "folder": str(folder), "nodes": str(folder / "checkpoint/nodes")}
    run_in_process(server_app, client_app, 2, config, carry=carry)


def test_a_stated_timeout_ends_the_attempt_after_naming_the_node(tmp_path, capsys):
    with pytest.raises(NodesMissing, match=r"site 0 sent no reply within 700 s \(runtime.timeout"):
        run_on_engine(tmp_path, "runtime.timeout_seconds=700", lost_round="1")
    assert len(read_rows(tmp_path)) == 1
    notices = [line for line in capsys.readouterr().out.splitlines() if "still waiting" in line]
    assert notices == [f"still waiting for site 0 after {30 << n} s" for n in range(5)]


def test_reports_keep_a_run_apart_that_lost_clients_without_a_setting(tmp_path):
    tolerant = "runtime.timeout_seconds=9 runtime.min_nodes=1"
    run_on_engine(tmp_path / "whole", "seed=0 runtime.timeout_seconds=9")
    run_on_engine(tmp_path / "faults", "seed=0 faults=dead faults.outages=[[0,1]]")
    run_on_engine(tmp_path / "stated", f"seed=1 {tolerant}", lost_round="1")
    # Resume without min_nodes, so that no setting explains the round that lacks a node.
    run_on_engine(tmp_path / "lost", f"seed=1 rounds=2 {tolerant}", lost_round="1")
    run_on_engine(tmp_path / "lost", "seed=1 runtime.timeout_seconds=9")
    report = build_report(read_runs([tmp_path]), ReportOptions())
    assert [group.size for group in report.groups] == [1] * 4
    assert [note for note in report.comparability_notes if "repeat it" in note] == [
        "run lost lost clients without faults or runtime.min_nodes; repeat it"
    ]


def test_an_error_is_told_by_the_last_line_of_its_traceback():
    text = "<class 'E'>:<'Traceback:\n" + "  a frame\n" * 99 + "OSError: the disk is full\n'>"
    app = ClientApp()
    app.train()(lambda message, context: Message(Error(2, text), reply_to=message))
    grid = InProcessGrid(app, 1)
    with grid.use_run_identity():
        (reply,) = grid.send_and_receive([Message(RecordDict(), grid.get_node_ids()[0], "train")])
    assert read_last_error_line(reply) == "OSError: the disk is full"
