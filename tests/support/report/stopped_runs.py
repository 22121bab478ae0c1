"""Runs that stop before their last round."""

import pytest

from fedlocal.rounds import single_round
from tests.released.stored import TABLE

PATIENTS = (*TABLE[:3], *TABLE[4:9], "checkpoint.every=1")
ROWS = "files/patients.csv"


@pytest.fixture
def stopped(cli, monkeypatch):
    """Run a command whose runs with seed 0 end with an error after three rounds."""

    def advance(sim, state, _advance=single_round.run_single_round):
        if state.round_index == 3 and sim.seed == 0:
            raise RuntimeError("stopped")
        return _advance(sim, state)

    def run(*arguments: str) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(single_round, "run_single_round", advance)
            assert "RuntimeError: stopped" in cli(*arguments, "rounds=6").err

    return run
