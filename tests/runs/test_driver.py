"""The driver and the resume know a round only through `Trainer`."""

import signal
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest
import torch

from fedlocal import Goal
from fedlocal.rounds.goal import KeepBest
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.runs.callbacks import MetricsFile, OnRound
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.driver import drive_run
from fedlocal.runs.loop import RoundLoopSettings, Trainer, TrainerRoundOutput
from fedlocal.utils.machine.interrupt import Interrupted

pytestmark = pytest.mark.extended


class Weight(NamedTuple):
    value: torch.Tensor
    round_index: int = 0
    divergence: str = ""
    wall_seconds: float = 0.0
    evaluation_seconds: float = 0.0


class Halving(Trainer):
    """A method without slots, whose rounds halve one weight."""

    settings = RoundLoopSettings(
        rounds=9,
        device=torch.device("cpu"),
        goal=Goal(metric="local_loss", mode="min", target=1.0, stop=True),
        keep_best=KeepBest("local_loss", "max"),
    )

    def create_state(self):
        return Weight(torch.tensor(16.0))

    def step(self, progress, release):
        state = Weight(progress.state.value / 2, progress.state.round_index + 1)
        row = {"round": state.round_index, "local_loss": float(state.value), "answered": 1}
        one = np.ones(1, dtype=np.int64)
        return TrainerRoundOutput(
            state, row, RoundRecord(progress.state.round_index, one - 1, one, one, one)
        )

    def build_result(self, progress):
        return float(progress.state.value), float(progress.best.state.value), len(progress.records)

    def identify(self, saved=None):
        return Identity("halving", "", torch.get_num_threads(), "0.6.0")


def test_another_trainer_gets_checkpoints_callbacks_a_goal_and_a_resume(tmp_path):
    rows, results = [], []

    def drive(held):
        saved = load_checkpoint(tmp_path / "checkpoint", torch.device("cpu"))
        drive_run(
            Halving().begin(saved and saved.progress),
            [OnRound(rows.append)],
            folder=tmp_path,
            recorders=[MetricsFile(tmp_path / "metrics.csv")],
            save_result=results.append,
            pending_signals=held,
            estimates_duration=True,
        )

    with pytest.raises(Interrupted, match="after round 1 of 9"):
        drive([signal.SIGINT])
    drive([])
    assert [row["local_loss"] for row in rows] == [8, 4, 2, 1]
    assert pd.read_csv(tmp_path / "metrics.csv").to_dict("records") == rows
    assert results == [(1, 8, 4)]
