"""`hydra/launcher=local`, the default: jobs one after another, or several at once."""

import os
import re
import signal
import time

import pytest
import torch

from fedlocal.cli.sweeps.processes import run_in_processes
from fedlocal.runtime import thread_count
from fedlocal.utils.machine.interrupt import Interrupted
from hydra_plugins.fedlocal_sweeps import LocalLauncher
from tests.support import forks
from tests.support.run_folders import left

SWEEP = ("-m", "dataset=synthetic", "K=3", "H=2", "rounds=3", "checkpoint.every=1")
TWO = "hydra.launcher.n_jobs=2"
# Acts in the second round of one job, given its lr.
MINE = """
import os, signal, time
from fedlocal.runs.callbacks import Callback

class Act(Callback):
    def __init__(self, lr, act):
        self.act = act if lr == 0.2 else ""

    def on_round(self, run):
        if run.round == 2 and self.act == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        if run.round == 2 and self.act == "stop":
            os.kill(os.getppid(), signal.SIGTERM)
            time.sleep(2)
"""


def act(here, what):
    (here / "mine.py").write_text(MINE)
    return (
        "+callbacks.act._target_=mine.Act",
        "+callbacks.act.lr=${lr}",
        f"+callbacks.act.act={what}",
    )


@pytest.mark.integration
def test_jobs_at_once_leave_what_they_leave_one_after_another(cli, run_script, here):
    lr = "lr=0.1,-1,0.2,0.05"
    outcome = run_script(*SWEEP, lr, *act(here, "die"), TWO, "hydra.sweep.dir=two")
    assert outcome.code == 1 and outcome.out.count(" -> ") == 3
    refused = "job 1 (lr=-1): lr must be positive, got -1.0; for example lr=0.1"
    killed = "job 2 (lr=0.2): interrupted: its process was killed, perhaps for lack of memory"
    *first, head, second, third = outcome.err.splitlines()
    assert {*first} == {f"fedlocal: {refused}", f"fedlocal: {killed}"}
    assert (head, second, third) == ("fedlocal: without a result:", f"  {refused}", f"  {killed}")
    failed = (here / "two/failed.txt").read_text().splitlines()
    assert {*failed} == {f"2 in {refused}", f"1 in {killed}"}
    assert cli(*SWEEP, lr, *act(here, "go"), "hydra.sweep.dir=one").code == 2
    for job in "03":
        (_, rows, model), (_, others, same) = (left(here / name / job) for name in ("one", "two"))
        assert rows == others and all((model[key] == same[key]).all() for key in model)


@pytest.mark.integration
def test_a_signal_ends_all_after_their_rounds_and_they_go_on(cli, here):
    sweep = (*SWEEP, "lr=0.1,0.2,0.3,0.4")
    outcome = forks.run(forks.fedlocal, *sweep, *act(here, "stop"), TWO, "hydra.sweep.dir=cut")
    assert outcome.code == 128 + signal.SIGTERM
    first, last = outcome.err.splitlines()
    assert first == "fedlocal: stopping after this round; interrupt again to stop immediately"
    assert re.search(
        r"interrupted with \d of 4 processes finished; resume with fedlocal resume=cut", last
    )
    assert (here / "cut/1/checkpoint").exists() and not (here / "cut/3").exists()
    for name in ("cut", "whole"):
        assert cli(*sweep, *act(here, "go"), f"hydra.sweep.dir={name}").code == 0
    for job in "0123":
        (_, rows, model), (_, others, same) = (left(here / name / job) for name in ("cut", "whole"))
        assert rows == others and all((model[key] == same[key]).all() for key in model)


@pytest.mark.extended
def test_each_process_has_its_share_of_the_threads(monkeypatch):
    monkeypatch.setattr(thread_count, "_get_default_thread_count", thread_count.cache(lambda: 7))
    threads = run_in_processes([lambda held: torch.get_num_threads()] * 3, 3, lambda *how: 0)
    assert threads == [2, 2, 2]


@pytest.mark.extended
def test_a_second_signal_ends_at_once():
    def job(held):
        os.kill(os.getppid(), signal.SIGINT)
        time.sleep(1)
        os.kill(os.getppid(), signal.SIGINT)
        time.sleep(60)

    began = time.monotonic()
    with pytest.raises(KeyboardInterrupt) as caught:
        run_in_processes([job], 1, lambda *how: None)
    assert not isinstance(caught.value, Interrupted) and time.monotonic() - began < 30


def test_it_refuses_no_jobs():
    with pytest.raises(ValueError, match="n_jobs must be >= 1, or -1 for all cores, got 0"):
        LocalLauncher(0)
