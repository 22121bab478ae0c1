"""Checkpoint files: plain values with checksums, and nothing that runs code."""

import random

import pytest
import torch

from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import (
    Checkpoint,
    from_plain,
    load_checkpoint,
    save_checkpoint,
    to_plain,
)
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.trainers import run_to_completion
from fedlocal.utils.files.run_layout import STATE
from tests.support.choices import FUZZ, sample
from tests.support.problems.ragged import simulation
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

CPU = torch.device("cpu")


def equal(a, b) -> bool:
    """Compare plain values; NaN is equal to NaN."""
    if isinstance(a, list):
        return len(a) == len(b) and all(map(equal, a, b, strict=True))
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(equal(a[key], b[key]) for key in a)
    if isinstance(a, torch.Tensor):
        return a.dtype == b.dtype and torch.equal(a.nan_to_num(), b.nan_to_num())
    return a == b or a != a


def saved(folder, name: str) -> Checkpoint:
    sim = simulation(strategy_of(name), rounds=2)
    checkpoint = Checkpoint(
        compute_run_identity(sim), run_to_completion(sim, initial_progress(sim))
    )
    save_checkpoint(folder, checkpoint)
    return checkpoint


@pytest.mark.parametrize("name", sample(NAMES, 8))
def test_every_state_comes_back(tmp_path, name):
    checkpoint = saved(tmp_path, name)
    loaded = load_checkpoint(tmp_path, CPU)
    assert type(loaded.progress.state.server) is type(checkpoint.progress.state.server)
    assert equal(to_plain(loaded), to_plain(checkpoint))


@pytest.mark.parametrize("count", [60, pytest.param(2000 * FUZZ, marks=pytest.mark.slow)])
def test_a_damaged_file_is_refused_or_harmless(tmp_path, count):
    checkpoint = to_plain(saved(tmp_path, "vrl_sgd"))
    whole, rng = (tmp_path / STATE).read_bytes(), random.Random(0)
    refused = 0
    for number in range(count):
        damaged = bytearray(whole)
        if number % 3:
            damaged[rng.randrange(len(whole))] ^= 1 << rng.randrange(8)
        else:
            del damaged[rng.randrange(len(whole)) :]
        (tmp_path / STATE).write_bytes(damaged)
        try:
            assert equal(to_plain(load_checkpoint(tmp_path, CPU)), checkpoint)
        except ValueError as error:
            refused += 1
            assert "cannot read" in str(error) and "\n" not in str(error)
    assert refused > count / 2


class Harmful:
    def __reduce__(self):
        return print, ("this ran",)


def test_no_code_of_a_file_runs(tmp_path, capsys):
    torch.save(Harmful(), tmp_path / STATE)
    with pytest.raises(ValueError, match="cannot read"):
        load_checkpoint(tmp_path, CPU)
    for kind in ("os:system", "subprocess:Popen", "builtins:print", "no_module:Name"):
        with pytest.raises(ValueError, match="this program defines no such class"):
            from_plain([kind, ["true"]])
    assert capsys.readouterr().out == ""
