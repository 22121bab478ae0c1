"""Epsilon covers every round that the folder of an interrupted stored run leaves possible."""

import shutil
from pathlib import Path
from typing import Any

import pytest

import fedlocal
from fedlocal import ClientPrivacy
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.runs.checkpoints.private_resume import (
    bound_next_checkpoint_round,
    find_next_checkpoint_round,
)
from fedlocal.tracking import TensorBoardTracker
from fedlocal.utils.files import folder_lock
from fedlocal.utils.files.run_layout import LOCK
from tests.support.rounds.private_runs import EARLY, is_epsilon_of, resume, simulate  # noqa: F401

pytestmark = pytest.mark.extended


def charged_until(report: dict[str, Any]) -> list[int]:
    return [one["charged_until"] for one in report.get("restarts", ())]


@pytest.fixture
def call(simulate, monkeypatch):  # noqa: F811
    """Call `simulate` as the stored run was called, but for some arguments."""
    present: Any = fedlocal.simulate

    def called(folder: str, rounds: int = 16, **other: Any) -> dict[str, Any]:
        def changed(*given: Any, **options: Any) -> fedlocal.Result:
            return present(*given[:3], rounds, **options | other)

        monkeypatch.setattr(fedlocal, "simulate", changed)
        return dict(simulate(folder).privacy)

    return called


def leave_lock(folder: str, version: str = "") -> None:
    Path(folder).mkdir()
    Path(folder, LOCK).write_text(f"process 1 on host{version}")


def as_last_command(name: str, every: int, rounds: int = 16, appended: bool = False) -> None:
    """Make a stored run one whose last command had another schedule, as 0.4 records that."""
    origin = load_origin(Path(name))
    given = [one for one in origin.overrides if not one.startswith("rounds=")]
    given = [one for one in given if appended or not one.startswith("checkpoint.every=")]
    changes = {"rounds": rounds, "checkpoint": origin.config["checkpoint"] | {"every": every}}
    overrides = [*given, f"rounds={rounds}", f"checkpoint.every={every}"]
    save_origin(Path(name), origin._replace(overrides=overrides, config=origin.config | changes))


def keep_rows(name: str, count: int) -> None:
    table = Path(name, "metrics.csv")
    table.write_bytes(b"".join(table.read_bytes().splitlines(keepends=True)[: count + 1]))


def test_no_schedule_that_saves_a_round_passes_the_bound():
    for done in range(1, 30):
        due = [
            find_next_checkpoint_round(done, every, 40)
            for every in range(1, 41)
            if done % every == 0
        ]
        assert bound_next_checkpoint_round(done, 40) == max(due)


@pytest.mark.parametrize(("every", "until"), [(3, 8), (5, 8), (10, 10)])
def test_python_with_another_schedule_is_charged_for_the_longest_one(call, caplog, every, until):
    report = call("python", checkpoint=fedlocal.Checkpointing(every))
    assert (charged_until(report), report["rounds"]) == ([until], 20 - until)
    assert report["epsilon"] == is_epsilon_of(report["noise"], 16)
    assert "assumes that no earlier attempt that left no trace" in caplog.text


def test_a_schedule_that_explains_the_checkpoint_is_assumed_and_named(call, caplog):
    report = call("python", checkpoint=fedlocal.Checkpointing(2))
    assert (charged_until(report), report["rounds"]) == ([6], 14)
    assert report["epsilon"] == is_epsilon_of(report["noise"], 16)
    assert "assumes that the interrupted call also saved every 2 rounds" in caplog.text


def test_a_shorter_python_call_is_charged_for_the_rounds_of_its_budget(call):
    report = call("python", 6, privacy=ClientPrivacy(epsilon=8, rounds=16))
    assert charged_until(report) == [8]
    assert report["epsilon"] == is_epsilon_of(report["noise"], 10)


def test_a_result_that_python_saved_in_the_folder_is_charged(call, simulate):  # noqa: F811
    budget = is_epsilon_of(simulate("whole").privacy["noise"], 11).expected + 0.01
    simulate("other", goal=fedlocal.Goal("epsilon", budget)).save("python")
    assert charged_until(call("python")) == [11]


def test_python_that_was_killed_before_a_checkpoint_is_charged(call, caplog):
    whole = call("whole")
    assert not caplog.text
    leave_lock("killed")
    # The refusal must not remove the trace.
    with pytest.raises(ValueError, match="spend its privacy budget"):
        call("killed", checkpoint=fedlocal.Checkpointing(0))
    report = call("killed")
    assert (charged_until(report), report["rounds"]) == ([4], 12)
    assert report["epsilon"] == is_epsilon_of(whole["noise"], 16)
    assert "assumes that it had the same data, method and privacy" in caplog.text
    assert call("killed") == report


def test_python_without_a_trace_of_another_version_names_its_assumption(call, caplog):
    with folder_lock.lock_folder(Path()):
        text = Path(LOCK).read_text()
    leave_lock("killed", text[text.index(" (") :])
    assert charged_until(call("killed")) == []
    assert "epsilon assumes that no other version of fedlocal" in caplog.text


@pytest.mark.parametrize(
    ("command", "rows", "until"),
    [
        # The folder shows no earlier command.
        ({"every": 1}, 5, 5),
        ({"every": 3}, 4, 6),
        # resume= has appended the interval.
        ({"every": 1, "appended": True}, 5, 8),
        # It was shortened; the first command had 16 rounds.
        ({"every": 4, "rounds": 6}, 5, 8),
        ({"every": 1, "rounds": 5}, 4, 6),
        # The last command cannot have saved round 4.
        ({"every": 3}, 5, 8),
    ],
)
def test_earlier_commands_are_charged(resume, command, rows, until):  # noqa: F811
    as_last_command("client", **command)
    keep_rows("client", rows)
    report = resume("client")["privacy"]
    assert charged_until(report) == [until]
    assert report["epsilon"] == is_epsilon_of(report["noise"], report["rounds"] + until - 4, 0.5)


def test_the_ledger_of_an_earlier_command_is_charged(resume, cli):  # noqa: F811
    assert cli(*EARLY, "rounds=11", "hydra.run.dir=finished").code == 0
    shutil.copy("finished/ledger.npz", "early")
    summary = resume("early")
    assert charged_until(summary["privacy"]) == [11] and summary["epsilon"] == is_epsilon_of(2, 27)


def test_rounds_that_an_earlier_command_logged_are_charged(resume):  # noqa: F811
    pytest.importorskip("tensorboard")
    tracker = TensorBoardTracker()
    tracker.start(Path("early"), {}, "early", None, 0)
    for number in range(1, 11):
        tracker.log({"round": number, "train_loss": 1.0})
    tracker.finish(None)
    (events,) = Path("early/tensorboard").iterdir()
    # A kill cuts the record of round 10.
    events.write_bytes(events.read_bytes()[:-5])
    summary = resume("early")
    assert charged_until(summary["privacy"]) == [10] and summary["epsilon"] == is_epsilon_of(2, 26)


def test_a_damaged_ledger_is_refused(resume, cli):  # noqa: F811
    Path("early/ledger.npz").write_bytes(b"PK")
    assert "ledger.npz" in cli(*EARLY, "strategy.weights=uniform").refused


def test_the_command_names_its_assumptions(resume, cli):  # noqa: F811
    shutil.copytree("early", "other")
    assert "no trace in the folder computed rounds after round 4" in cli(*EARLY).out
    assert "does not include its rounds" in cli(*EARLY, "seed=1", "hydra.run.dir=other").out
