"""Whole runs on token files that are never loaded."""

import gc
import json
import tracemalloc
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from fedlocal import RoundPlan, read_rows
from fedlocal.api import objective_setup
from fedlocal.builders.run import build
from fedlocal.data.loaders.text import tokens as tokens_module
from fedlocal.data.windows import lazy_windows, window_source
from fedlocal.data.windows.lazy_windows import WindowTable
from fedlocal.data.windows.window_source import WindowSource
from fedlocal.flower.protocol.run_comparison import digest_run_setup
from fedlocal.objective.steps import micro_batches
from fedlocal.objective.steps.batch_loss import BatchLoss
from fedlocal.rounds.cohorts.cohort import build_cohort_work
from fedlocal.rounds.evaluations import client_scores, model_outputs, scoring
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runtime.tracing import trace
from fedlocal.settings.compose import compose
from tests.support import fake_cuda
from tests.support.flower.rig import Rig
from tests.support.runs import MEASURED, final

pytestmark = pytest.mark.extended

RUN = (
    "dataset=tokens dataset.path=train.bin dataset.context=8 dataset.test_windows=4 model.layers=1"
    " model.width=8 model.heads=1 K=3 H=2 rounds=2 batch_size=4 evaluate.train_examples=4"
    " checkpoint.every=1 dataset.token_dtype=uint16"
)
WINDOWS = 80_000
DIGESTS = "runs.checkpoints.fingerprint"
CLIENTS = "evaluate.clients=true evaluate.client_fraction=0.001"
PART = "dataset.validation_fraction=0.001 dataset.train_limit=70000"
BALANCED = "loss=cross_entropy loss.class_weights=balanced"
WITH_FLWR_DATASETS = [
    pytest.mark.skipif(find_spec("flwr_datasets") is None, reason="an extra"),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]
OWN = """
import torch
from fedlocal import DataAttack

class Reversed(DataAttack):
    def poison(self, x, y, rows):
        return x[rows].flip(1), y[rows].flip(0)

def bigram(input_shape, num_outputs, num_tokens):
    return torch.nn.Sequential(torch.nn.Embedding(20, 20), torch.nn.Dropout(0.2))

def loss(output, target):
    assert type(target) is torch.Tensor
    return torch.nn.functional.cross_entropy(output.flatten(0, 1), target.flatten())

def with_counts(output, target, context):
    return loss(output if context is None else output + context.label_counts.log(), target)
"""


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def write(path, windows, context=8):
    np.random.default_rng(0).integers(0, 20, windows * context + 1, dtype="<u2").tofile(path)


@pytest.fixture(autouse=True)
def file(here, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(here.parent / "cache"))
    monkeypatch.setattr(window_source, "MIN_CACHED_TOKENS", 0)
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
    return rows, summary["params_sha256"], summary.get("data_sha256"), summary["partition_sha256"]


def simulation(more=""):
    return build(compose(f"{RUN} {more}").cfg).simulation


@pytest.mark.parametrize(
    "more",
    [
        f"runtime=loop {PART} {CLIENTS} metrics=[top_k]"
        " accumulate=2 loss=cross_entropy loss.label_smoothing=0.1",
        "attack=label_flip runtime.program=recorded strategy=diloco partition=iid"
        f" {BALANCED} loss.ignore_index=3",
        "loss=cross_entropy loss.ignore_index=3 partition=quantity dataset.context=24"
        " attack=own attack._target_=own_loss.Reversed",
        "loss=own loss._target_=own_loss.loss privacy=example privacy.seed=0 privacy.delta=1e-9",
        "attack=label_flip attack.source=3 attack.target=5 dataset.validation_fraction=0.001"
        " loss=own loss._target_=own_loss.with_counts",
        # The cases above combine these.
        slow("accumulate=2 loss=cross_entropy loss.label_smoothing=0.1"),
        slow("loss=cross_entropy loss.ignore_index=3 partition=quantity dataset.context=24"),
        slow("attack=own attack._target_=own_loss.Reversed"),
        slow("attack=label_flip attack.source=3 attack.target=5 dataset.validation_fraction=0.001"),
        slow("attack=label_flip loss=own loss._target_=own_loss.with_counts"),
        slow("runtime=loop"),
        slow("runtime.program=recorded strategy=diloco partition=iid"),
        slow("loss=own loss._target_=own_loss.loss"),
        slow(PART),
        slow(f"{CLIENTS} metrics=[top_k]"),
        slow("loss=own loss._target_=own_loss.with_counts"),
        slow("attack=label_flip runtime.program=recorded"),
        slow(f"{BALANCED} loss.ignore_index=3"),
        # The compiler takes long.
        slow("runtime.program=compiled"),
    ],
)
def test_a_run_has_the_bits_of_windows_in_memory(cli, here, monkeypatch, never_loaded, more):
    (here / "own_loss.py").write_text(OWN)
    monkeypatch.setattr("fedlocal.data.target_check._TARGETS_PER_BLOCK", 1 << 15)
    mapped = cli(*RUN.split(), *more.split(), "hydra.run.dir=mapped")
    assert mapped.code == 0 and ("privacy" in more or mapped.err == "")
    monkeypatch.setattr(tokens_module, "create_lazy_next_token_examples", in_memory)
    assert cli(*RUN.split(), *more.split(), "hydra.run.dir=loaded").code == 0
    assert outcome(here / "mapped") == outcome(here / "loaded")


@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize(
    ("more", "copies"),
    [
        ("partition=redundant", 1.75),
        (f"K=1 accumulate=2 dataset.limit=1900000 {BALANCED}", 1),
        slow("K=1 accumulate=2", 1),
        slow("partition=iid", 1),
        slow("partition=dirichlet", 1),
        slow("partition=similarity", 1),
        slow("partition=honest_only", 1),
        slow("dataset.validation_fraction=0.001", 1),
        slow("dataset.limit=1900000", 1),
        slow("dataset.train_limit=1000", 1),
        slow("K=null dataset.path=. dataset.held_out=small.bin dataset.vocabulary=20", 1),
        slow("K=1 evaluate.clients=true evaluate.client_fraction=0.001", 1),
        slow("privacy=example privacy.seed=0 privacy.delta=1e-9 dataset.vocabulary=20", 1),
        slow("attack=label_flip", 1),
        slow(BALANCED, 1),
        slow(f"dataset.limit=1900000 {BALANCED}", 1),
        pytest.param("partition=flwr", 1, marks=[*WITH_FLWR_DATASETS, pytest.mark.slow]),
    ],
)
def test_a_run_allocates_at_most_32_bytes_a_window(
    cli, here, monkeypatch, never_loaded, more, copies
):
    assert bytes_a_window(cli, here, monkeypatch, more, 2_000_000) <= 32 * copies


@pytest.mark.parametrize("more", ["K=1 metrics=[top_k]", slow("K=1"), slow("metrics=[top_k]")])
def test_a_validation_set_and_tests_of_clients_fit_together(
    cli, here, monkeypatch, never_loaded, more
):
    both = f"dataset.validation_fraction=0.001 {CLIENTS} {more}"
    assert bytes_a_window(cli, here, monkeypatch, both, 4_000_000) <= 32


def bytes_a_window(cli, here, monkeypatch, more, windows):
    # The run's labels are zeros that it never writes, for which the system provides no memory.
    monkeypatch.setattr(
        "fedlocal.builders.run.get_partition_labels",
        lambda data: np.broadcast_to(0, len(data.y_train)),
    )
    settings = *RUN.split(), "runtime=loop", "dataset.context=2", "dataset.test_fraction=0"
    write(here / "small.bin", 100)
    assert cli(*settings, *more.split(), "hydra.run.dir=imports").code == 0
    # A large run collects garbage twice, which need not visit what has just been imported.
    monkeypatch.setattr("fedlocal.builders.run.GC_THRESHOLD_BYTES", 0)
    gc.collect()
    gc.freeze()
    write(here / "train.bin", windows, context=2)
    tracemalloc.start()
    ended = cli(*settings, *more.split(), "hydra.run.dir=run")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert ended.code == 0
    # Blocks take 8 MB however large the file is.
    return (peak - 8e6) / windows


@pytest.mark.parametrize(
    "more",
    [
        "evaluate.clients=true evaluate.client_fraction=0.5 sampling=power_of_choice"
        " participation=0.67",
        slow("evaluate.clients=true evaluate.client_fraction=0.5 evaluate.train_examples=0"),
        "batch_size=0 accumulate=4 K=1",
        "batch_size=0 accumulate=4 strategy=adamw runtime.program=recorded",
        "strategy=mime K=1 runtime.program=direct",
        slow("sampling=power_of_choice participation=0.67"),
    ],
)
def test_all_windows_of_a_client_are_read_in_parts(cli, here, monkeypatch, more):
    write(here / "train.bin", 4000)
    rows, read = [], WindowSource.read
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 1 << 15)
    monkeypatch.setattr(micro_batches, "_TOKENS_AT_ONCE", 1 << 12)
    # Scans and digests read blocks of 256 windows.
    for module in (
        "data.windows.window_source.BLOCK_TOKENS",
        "data.target_check._TARGETS_PER_BLOCK",
        f"{DIGESTS}._HASH_BLOCK_SIZE",
    ):
        monkeypatch.setattr(f"fedlocal.{module}", 1 << 11)
    monkeypatch.setattr(
        WindowSource, "read", lambda *given: rows.append(len(given[1])) or read(*given)
    )
    monkeypatch.setattr(WindowTable, "load", None)
    settings = *RUN.split(), "evaluate.train_examples=0", "rounds=1", *more.split()
    runtime = () if "runtime" in more else ("runtime=loop",)
    assert cli(*settings, *runtime, "hydra.run.dir=mapped").code == 0
    assert max(rows) <= 1024 + 512 * ("runtime" in more)
    monkeypatch.setattr(tokens_module, "create_lazy_next_token_examples", in_memory)
    assert cli(*settings, *runtime, "hydra.run.dir=loaded").code == 0
    assert outcome(here / "mapped") == outcome(here / "loaded")


@pytest.mark.parametrize(("parts", "is_traced"), [(2, True), (65, False)])
def test_a_step_of_many_parts_is_not_traced(cli, here, monkeypatch, parts, is_traced):
    write(here / "train.bin", 400)
    traces, record = [], trace.trace_function
    monkeypatch.setattr(
        trace, "trace_function", lambda *a, **k: traces.append(1) or record(*a, **k)
    )
    more = f"batch_size=0 accumulate={parts} K=1 H=1 rounds=1 runtime.program=recorded"
    assert cli(*RUN.split(), *more.split()).code == 0
    assert bool(traces) == is_traced


@pytest.mark.parametrize(
    "more",
    [
        "metrics=[top_k,macro_f1,balanced_accuracy]",
        "metrics=[top_k] loss=cross_entropy loss.class_weights=balanced loss.ignore_index=3",
        f"loss=cross_entropy loss.class_weights={[0] * 19 + [2]} loss.label_smoothing=0.1",
    ],
)
def test_metrics_and_class_weights_are_summed_over_parts(cli, here, monkeypatch, more):
    write(here / "train.bin", 4000)
    sizes, evaluated_on = [], scoring.build_metric_inputs

    def counted(objective, output, targets):
        sizes.append(len(output))
        return evaluated_on(objective, output, targets)

    for module in (scoring, client_scores):
        monkeypatch.setattr(module, "build_metric_inputs", counted)
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 50 * 8 * 20)
    sets = "dataset.validation_fraction=0.2", "evaluate.clients=true", "evaluate.train_examples=0"
    settings = *RUN.split(), *sets, "rounds=1", "dtype=float64", *more.replace(", ", ",").split()
    assert cli(*settings, "hydra.run.dir=parts").code == 0 and max(sizes) == 50
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 1 << 30)
    assert cli(*settings, "hydra.run.dir=whole").code == 0 and max(sizes) > 2000
    (parts,), (whole,) = (outcome(here / name)[0][-1:] for name in ("parts", "whole"))
    rounded = [key for key in whole if "loss" in key or "perplexity" in key]
    assert parts == whole | {key: pytest.approx(whole[key], rel=1e-12) for key in rounded}


def test_full_batches_share_the_indices_of_their_clients():
    sim, members = simulation("strategy=scaffold strategy.option=I batch_size=0"), np.arange(3)
    plan = RoundPlan(0, 0, members, members, steps=np.full(3, 5), current=members < 0)
    work = build_cohort_work(sim, plan, consumed_batches=0 * members)
    for (held,), batches, whole in zip(
        sim.clients.chunks, work.indices, work.full_batch, strict=True
    ):
        assert batches.shape == (5, len(held)) and (batches == held).all()
        assert np.shares_memory(batches, held) and np.shares_memory(whole, held)


@pytest.fixture
def small_micro_batches(here, monkeypatch):
    """Clients of 1,200 windows, and micro-batches of 50; returns the sizes of computed batches."""
    write(here / "train.bin", 4000)
    (here / "own_loss.py").write_text(OWN)
    monkeypatch.setattr(objective_setup, "_MAX_TOKENS", 50 * 8)
    sizes, value = [], BatchLoss._compute_seeded_loss

    def counted(self, point, buffers, inputs, *others):
        sizes.append(len(inputs))
        return value(self, point, buffers, inputs, *others)

    monkeypatch.setattr(BatchLoss, "_compute_seeded_loss", counted)
    return sizes


@pytest.mark.parametrize(
    "more",
    [
        slow("batch_size=0 H=1"),
        f"batch_size=0 H=1 partition=quantity K=2 {BALANCED}",
        "strategy=mime runtime=loop loss=cross_entropy loss.ignore_index=3",
        "strategy=fedlin accumulate=2 loss=own loss._target_=own_loss.loss",
    ],
)
def test_micro_batches_give_the_model_of_whole_batches(
    cli, here, monkeypatch, small_micro_batches, more
):
    settings = *RUN.split(), "dtype=float64", "rounds=1", *more.split()
    assert cli(*settings, "hydra.run.dir=split").code == 0
    assert max(small_micro_batches) <= 50
    monkeypatch.setattr(objective_setup, "_MAX_TOKENS", 1 << 30)
    assert cli(*settings, "hydra.run.dir=whole").code == 0 and max(small_micro_batches) >= 600
    split, whole = (read_rows(here / name)[-1] for name in ("split", "whole"))
    assert split["test_loss"] == pytest.approx(whole["test_loss"], rel=1e-12)


def test_micro_batches_with_dropout_have_the_same_masks_in_every_runtime(
    cli, here, small_micro_batches
):
    settings = [word for word in RUN.split() if not word.startswith("model.")]
    settings += "strategy=mime model=own model._target_=own_loss.bigram dtype=float64".split()
    for runtime in ("vmapped", "loop"):
        assert cli(*settings, f"runtime={runtime}", f"hydra.run.dir={runtime}").code == 0
    first, second = (read_rows(here / name)[-1]["test_loss"] for name in ("vmapped", "loop"))
    assert first == pytest.approx(second, rel=1e-12)
    # The largest batch is that of the padding check.
    assert set(small_micro_batches) - {512} <= set(range(51))


def test_chunks_of_a_full_gradient_are_split_for_a_large_vocabulary(
    cli, monkeypatch, small_micro_batches
):
    monkeypatch.setattr(objective_setup, "_MAX_LOGITS", 25 * 8 * 20)
    assert cli(*RUN.split(), "strategy=mime", "rounds=1", "K=1").code == 0
    assert max(small_micro_batches) == 25


def test_a_custom_loss_gets_whole_batches_and_a_warning(cli, small_micro_batches):
    ended = cli(*RUN.split(), "batch_size=0", "rounds=1", "loss=own", "loss._target_=own_loss.loss")
    assert ended.code == 0 and max(small_micro_batches) == 1200
    assert "batch_size=0 takes all 1,200 windows" in ended.out and "accumulate=2" in ended.out


def test_a_batch_that_can_neither_be_split_nor_fit_is_refused(
    cli, monkeypatch, small_micro_batches
):
    monkeypatch.setattr(objective_setup, "read_available_memory", lambda: 10**6)
    monkeypatch.setattr(
        objective_setup, "explain_inexact_accumulation", lambda *_: "outputs are mixed"
    )
    assert (
        "a full gradient takes all 1,200 windows of a client as one batch, which may not fit into"
        " memory: its logits need 0.00154 GB, and its activations can need many times"
        " that. The batch is not split into micro-batches: outputs are mixed"
    ) in cli(*RUN.split(), "strategy=mime", "runtime=loop").refused


def test_max_tokens_may_be_a_whole_float(cli):
    whole, typed = (simulation(f"dataset.max_tokens={most}") for most in ("100000", "1e5"))
    assert compute_run_identity(typed).data == compute_run_identity(whole).data
    refused = cli(*RUN.split(), "dataset.max_tokens=100.5").refused
    assert "dataset.max_tokens must be a whole number >= 2, got 100.5" in refused


def test_later_runs_read_only_their_batches(cli, here, monkeypatch):
    assert cli(*RUN.split(), "hydra.run.dir=first").code == 0
    rows, read = [], WindowSource.read
    monkeypatch.setattr(
        WindowSource, "read", lambda *given: rows.append(len(given[1])) or read(*given)
    )
    monkeypatch.setattr(window_source.TokenStream, "_scan_tokens", None)
    window_source._OPEN_STREAMS.clear()
    assert cli(*RUN.split(), "rounds=3", "hydra.run.dir=first").code == 0
    assert cli(*RUN.split(), "partition=iid", "K=2", "seed=1", "hydra.run.dir=other").code == 0
    assert 0 < sum(rows) < WINDOWS / 20


def test_a_run_resumes_on_its_own_tokens_only(cli, here, never_loaded):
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
    first, same, other_partition, other_tests = (compute_run_identity(sim).data for sim in runs)
    assert first == same and len({first, other_partition, other_tests}) == 3
    assert digest_run_setup(runs[0]) == digest_run_setup(runs[1]) != digest_run_setup(runs[2])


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
    monkeypatch.setattr(lazy_windows, "MAX_DEVICE_COPY_BYTES", copied << 28)
    host = simulation()
    with fake_cuda.present(float64=False):
        sim = simulation("device=gpu")
        end = final(sim).server.anchor.cpu()
        assert compute_run_identity(sim).data == compute_run_identity(host).data
        assert copied or sim.objective.x._table.loaded is sim.objective.y._table.loaded is None
    torch.testing.assert_close(end, final(host).server.anchor)


@pytest.mark.parametrize("copied", [True, False])
def test_steps_that_read_on_the_host_are_not_captured(monkeypatch, copied):
    monkeypatch.setattr(lazy_windows, "MAX_DEVICE_COPY_BYTES", copied << 28)
    with fake_cuda.present() as gpu:
        sim = simulation("runtime.program=recorded device=gpu")
        final(sim)
    assert gpu.count["captures"] == copied
    assert ("batches are read on the host" in sim.runner.about) != copied
