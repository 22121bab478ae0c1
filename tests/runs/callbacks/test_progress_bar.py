import os
import pty
import sys
from io import StringIO
from pathlib import Path
from subprocess import DEVNULL, Popen
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console

from fedlocal.runs.callbacks import progress_bar
from fedlocal.runs.callbacks.progress_bar import create_progress_display

ROW = {
    "round": 1,
    "train_loss": 0.51234,
    "test_accuracy": 0.875,
    "uplink_bytes": 1_000_000,
    "downlink_bytes": 500_000,
    "wall_seconds": 0.5,
}


NAME = "K=4,strategy=vrl_sgd,partition.alpha=0.1"


def shown(terminal: bool, width: int = 100, name: str = NAME, **changes) -> str:
    """All that a bar of two rounds writes while one of them ends."""
    screen = StringIO()
    console = Console(file=screen, force_terminal=terminal, width=width, color_system=None)
    bar = create_progress_display(name, console)
    bar.on_start(SimpleNamespace(round=0, rounds=2, row={}))
    after = SimpleNamespace(round=1, rounds=2, row=ROW | changes)
    bar.on_round(after)
    bar.on_end(after)
    return screen.getvalue()


@pytest.mark.parametrize("width", [80, 100, 200])
def test_a_terminal_sees_loss_accuracy_bytes_and_rate(width):
    text = shown(terminal=True, width=width)
    for part in ("K=4", "1/2", "loss 0.5123", "acc 0.875", "1.5 MB", "2.0 rounds/s"):
        assert part in text


def test_what_was_not_evaluated_is_left_out():
    text = shown(terminal=True, train_loss=None, test_accuracy=None)
    assert "loss" not in text and "acc" not in text and "1.5 MB" in text


def test_a_log_has_a_line_for_rounds_that_take_long(monkeypatch, capsys):
    now = iter([0, 3, 11, 12, 1000, 1011, 1021, 2000])
    monkeypatch.setattr(progress_bar, "monotonic", lambda: next(now))
    log = create_progress_display("K=4" + 80 * "x", Console(file=StringIO(), force_terminal=False))
    log.on_start(SimpleNamespace(round=0, rounds=7, row={}))
    for number in range(1, 8):
        log.on_round(SimpleNamespace(round=number, rounds=7, row=ROW, is_finished=number == 7))
    log.on_end(None)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[2] for line in lines] == ["2/7", "4/7", "6/7"]
    assert lines[0].startswith("K=4xxx") and "…  round 2/7  loss 0.5123" in lines[0]


def test_a_log_says_that_the_first_round_is_under_way(monkeypatch, capsys):
    monkeypatch.setattr(progress_bar, "MIN_LOG_SECONDS", 0.01)
    log = create_progress_display("K=4", Console(file=StringIO(), force_terminal=False))
    log.on_start(SimpleNamespace(round=0, rounds=7, row={}))
    log._display._first_round_timer.join()
    assert capsys.readouterr().out == "K=4  a round is in progress\n"


def test_a_program_that_is_piped_sees_nothing():
    assert shown(terminal=False, name="") == ""


@pytest.mark.parametrize("name", ["[/data/a.csv,/data/b.csv]", "[bold]", "{0} %s", ":smile:"])
def test_a_name_is_shown_as_typed(name):
    assert name in shown(terminal=True, width=200, name=name)


def test_a_name_does_not_steer_the_terminal():
    assert r"red\x1b[31m" in shown(terminal=True, width=200, name="red\x1b[31m")


def test_a_run_goes_on_without_a_display_that_fails():
    class Closed(StringIO):
        def write(self, text):
            raise OSError("the terminal is gone")

    display = create_progress_display("K=4", Console(file=Closed(), force_terminal=True))
    run = SimpleNamespace(round=0, rounds=2, row={})
    with pytest.warns(UserWarning, match="the progress is not shown: .*the terminal is gone"):
        display.on_start(run)
    display.on_round(run)
    display.on_end(run)


@pytest.mark.extended
def test_a_typed_text_does_not_steer_the_terminal(cli, here):
    # A warning of the data set, and the last line of the run.
    np.savez("a\x1b\n.npz", x_train=np.eye(20, dtype=np.uint8), y_train=np.arange(20) % 2)
    path = "dataset.path='a\x1b\n.npz'"
    out = cli("dataset=npz", path, "partition=iid", "K=2", "model=logistic", "rounds=1").out
    assert out.count(r"a\x1b\n.npz") == 2 and "\x1b" not in out


@pytest.mark.integration
def test_a_run_outlasts_its_terminal(here):
    command = [Path(sys.executable).parent / "fedlocal", "dataset=quadratic", "rounds=3", "K=2"]
    ours, theirs = pty.openpty()
    # In the name of the run this would be markup of rich.
    options = ["spill='[/states]'", "hydra.run.dir=run"]
    with Popen([*command, *options], cwd=here, stdin=DEVNULL, stdout=theirs, stderr=theirs) as run:
        os.close(theirs)
        assert b"quadratic" in os.read(ours, 100)
        os.close(ours)
    assert run.returncode == 0 and (here / "run/summary.json").is_file()


@pytest.mark.extended
def test_help_is_short_and_shows_groups_and_examples(cli):
    outcome = cli("--help")
    assert outcome.code == 0
    for part in ("strategy: ", "partition: ", "fedlocal -m ", "K=8", "fedlocal-report"):
        assert part in outcome.out
    assert len(outcome.out.splitlines()) <= 68 and "_target_" not in outcome.out
