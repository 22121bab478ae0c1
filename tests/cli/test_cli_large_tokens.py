"""Whole runs on token files that are never loaded."""

import json
import tracemalloc

import numpy as np
import pytest
import torch

from fedlocal.config.build import build
from fedlocal.config.compose import compose
from fedlocal.data import lazy_windows, next_token, scan_cache, token_stream
from fedlocal.data.window_source import WindowSource
from fedlocal.data.window_table import WindowTable
from fedlocal.report.runs import read_rows
from fedlocal.rounds.checkpoints import checkpoint
from fedlocal.rounds.checkpoints.fingerprint import identity_of, shared_digest
from fedlocal.runtime import execution_plan, round_parts
from tests import other_device
from tests.flower.rig import Rig
from tests.runs import MEASURED, final

RUN = (
    "dataset=tokens dataset.path=train.bin dataset.context=8 dataset.test_windows=4 model.layers=1"
    " model.width=8 model.heads=1 K=3 H=2 rounds=2 batch_size=4 evaluate.train_examples=4"
    " checkpoint.every=1"
)
WINDOWS = 80_000
OWN = """
import torch

def loss(output, target):
    assert type(target) is torch.Tensor
    return torch.nn.functional.cross_entropy(output.flatten(0, 1), target.flatten())
"""


def write(path, windows, context=8):
    np.random.default_rng(0).integers(0, 20, windows * context + 1, dtype="<u2").tofile(path)


@pytest.fixture(autouse=True)
def file(here, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(here.parent / "cache"))
    monkeypatch.setattr(scan_cache, "LARGE", 0)
    write(here / "train.bin", WINDOWS)


@pytest.fixture
def never_loaded(monkeypatch):
    sizes, load = [0], WindowTable.load
    monkeypatch.setattr(WindowTable, "load", lambda it: sizes.append(len(it.source)) or load(it))
    yield
    assert max(sizes) < WINDOWS / 10


def in_memory(source):
    windows = torch.from_numpy(source.read(np.arange(len(source)), range(source.context + 1)))
    return windows[:, :-1], windows[:, 1:]


def outcome(folder):
    rows = [{key: row[key] for key in row.keys() - set(MEASURED)} for row in read_rows(folder)]
    summary = json.loads((folder / "summary.json").read_text())
    return rows, summary["params_sha256"], summary["data_sha256"], summary["partition_sha256"]


def simulation(more=""):
    return build(compose(f"{RUN} {more}").cfg).simulation


@pytest.mark.parametrize(
    "more",
    [
        "runtime=loop",
        "runtime.program=recorded strategy=diloco partition=iid",
        "accumulate=2 loss=cross_entropy loss.label_smoothing=0.1",
        "loss=cross_entropy loss.ignore_index=3 partition=quantity dataset.context=24",
        "loss=own loss._target_=own_loss.loss",
        "dataset.validation_fraction=0.001 dataset.train_limit=70000",
        pytest.param("runtime.program=compiled", marks=pytest.mark.slow),
    ],
)
def test_a_run_has_the_bits_of_windows_in_memory(cli, here, monkeypatch, never_loaded, more):
    (here / "own_loss.py").write_text(OWN)
    assert cli(*RUN.split(), *more.split(), "hydra.run.dir=mapped").err == ""
    monkeypatch.setattr(next_token, "lazy_examples", in_memory)
    assert cli(*RUN.split(), *more.split(), "hydra.run.dir=loaded").code == 0
    assert outcome(here / "mapped") == outcome(here / "loaded")


@pytest.mark.parametrize("more", ["K=1 accumulate=2", "partition=iid"])
def test_a_run_allocates_at_most_32_bytes_a_window(cli, here, never_loaded, more):
    settings = *RUN.split(), *more.split(), "dataset.context=2", "dataset.test_fraction=0"
    assert cli(*settings, "hydra.run.dir=imports").code == 0
    write(here / "train.bin", 4_000_000, context=2)
    tracemalloc.start()
    ended = cli(*settings, "hydra.run.dir=run")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    # The run's labels are zeros that it never writes, for which the system provides no memory.
    assert ended.code == 0 and peak / 4_000_000 - 8 <= 32


def test_later_runs_read_only_their_batches(cli, here, monkeypatch):
    assert cli(*RUN.split(), "hydra.run.dir=first").code == 0
    rows, read = [], WindowSource.read
    monkeypatch.setattr(
        WindowSource, "read", lambda *given: rows.append(len(given[1])) or read(*given)
    )
    monkeypatch.setattr(token_stream.TokenStream, "_scanned", None)
    token_stream._MAPPED.clear()
    assert cli(*RUN.split(), "rounds=3", "hydra.run.dir=first").code == 0
    assert cli(*RUN.split(), "partition=iid", "K=2", "seed=1", "hydra.run.dir=other").code == 0
    assert 0 < sum(rows) < WINDOWS / 20


@pytest.mark.parametrize("began", [lazy_windows.lazy_examples, in_memory])
def test_a_run_resumes_on_its_own_tokens_only(cli, here, monkeypatch, never_loaded, began):
    with monkeypatch.context() as earlier:
        # Windows in memory give a checkpoint the digest that fedlocal 0.4 gave it.
        earlier.setattr(next_token, "lazy_examples", began)
        assert cli(*RUN.split(), "hydra.run.dir=run").code == 0
    tokens = np.fromfile(here / "train.bin", "<u2")
    np.where(np.arange(len(tokens)) == 12345, (tokens + 1) % 20, tokens).tofile(here / "train.bin")
    assert "the data differ" in cli(*RUN.split(), "rounds=3", "hydra.run.dir=run").refused
    tokens.tofile(here / "train.bin")
    for name in ("run", "whole"):
        assert cli(*RUN.split(), "rounds=3", f"hydra.run.dir={name}").code == 0
    assert outcome(here / "run") == outcome(here / "whole")


def test_digests_tell_partitions_and_test_sets_apart(never_loaded):
    runs = [simulation(more) for more in ("", "", "partition=iid", "dataset.test_windows=5")]
    first, same, other_partition, other_tests = (identity_of(sim).data for sim in runs)
    assert first == same and len({first, other_partition, other_tests}) == 3
    assert shared_digest(runs[0]) == shared_digest(runs[1]) != shared_digest(runs[2])


def test_a_stacked_sweep_is_one_batch(cli, here, never_loaded):
    sweep = "-m", *RUN.split(), "lr=0.1,0.2", "hydra/launcher=stacked", "hydra.sweep.dir=s"
    assert cli(*sweep).code == 0
    assert cli(*RUN.split(), "lr=0.2", "hydra.run.dir=alone").code == 0
    stacked, alone = (read_rows(here / name)[-1]["test_loss"] for name in ("s/1", "alone"))
    assert stacked == pytest.approx(alone, rel=1e-6)


def test_nodes_of_flower_give_the_bits_of_one_process(never_loaded):
    _, state, _ = Rig(simulation("runtime=loop"), 2).run()
    assert torch.equal(state.server.anchor, final(simulation("runtime=loop")).server.anchor)


@pytest.mark.parametrize("copied", [True, False])
def test_a_device_gives_the_numbers_of_the_host(monkeypatch, copied):
    monkeypatch.setattr(checkpoint, "PLAIN", (*checkpoint.PLAIN, other_device.OtherTensor))
    monkeypatch.setattr(lazy_windows, "COPIED_TO_DEVICE", copied << 28)
    host = simulation()
    with other_device.present():
        sim = simulation("device=other")
        end = final(sim).server.anchor.cpu()
        assert identity_of(sim).data == identity_of(host).data
        assert copied or sim.objective.x._table.loaded is sim.objective.y._table.loaded is None
    torch.testing.assert_close(end, final(host).server.anchor)


@pytest.mark.parametrize("on_host", [True, False])
def test_steps_that_read_on_the_host_are_not_captured(monkeypatch, on_host):
    captured, gpu = [], torch.device("cuda")
    monkeypatch.setattr(round_parts, "reads_on_host", lambda device: on_host and device == gpu)
    monkeypatch.setattr(round_parts, "CudaGraphed", lambda scan: captured.append(scan) or scan)
    monkeypatch.setattr(
        execution_plan, "parts_of", lambda *given: round_parts.parts_of(*given[:-1], gpu)
    )
    final(simulation("runtime.program=recorded"))
    assert bool(captured) != on_host
