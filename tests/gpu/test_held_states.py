"""The engine's only worker on the stand-in for a GPU: what moves, what it holds, and crashes."""

import gc

import pytest

from fedlocal import Callback
from fedlocal.flower.node import held_states
from fedlocal.vectors import running_sums
from tests.support.choices import sample
from tests.support.fake_cuda import gpu as device
from tests.support.flower.fixtures import pauses_cost_nothing  # noqa: F401 - a fixture
from tests.support.flower.one_worker import (
    assert_same_results,
    check_random_crashes,
    list_stored_states,
    run_on_workers,
)

pytestmark = pytest.mark.extended

MODEL_BYTES = 4 * (65 * 2000 + 2001 * 10)
JOB = (
    "runtime=flower device=gpu model.hidden=[2000] partition=iid H=2 batch_size=2 rounds=7 lr=0.01"
    " checkpoint.every=6 evaluate.every=100 runtime.inner.clients_per_batch=1"
    " runtime.inner.program=recorded runtime.inner.lanes=2"
)
# By round: the models that it has moved to the host, moved to the device, and added at its peak.
MEASURED = {}


class Meter(Callback):
    def on_round(self, run):
        count = device.count
        to_device = count["to device bytes"] + count["uploads bytes"]
        found = count["to host bytes"], to_device, device.peak - device.used
        MEASURED[run.round] = [one / MODEL_BYTES for one in found]
        gc.collect()
        device.reset()


@pytest.fixture
def measure(gpu, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    monkeypatch.setattr(running_sums, "BLOCK", 10)

    def run(overrides, workers=1):
        folder = tmp_path_factory.mktemp("run")
        meter = f"+callbacks.meter._target_={__name__}.Meter"
        run_on_workers(folder, f"{JOB} {meter} {overrides}", workers=workers)
        return folder, dict(MEASURED)

    return run


@pytest.mark.parametrize("method", ["fedavg", "vrl_sgd", "scaffold participation=0.5"])
def test_a_round_moves_the_same_few_models_whatever_the_clients(measure, method):
    # SCAFFOLD's broadcast has two vectors.
    each_way = 3 if method.startswith("scaffold") else 2
    for clients in (4, 16):
        _, rounds = measure(f"strategy={method} K={clients}")
        # The other rounds are checked. The small excess is indices and single numbers.
        for number in (3, 5, 6):
            assert rounds[number][:2] == pytest.approx([each_way] * 2, abs=0.05)


@pytest.mark.parametrize("workers", [1, 2])
def test_the_memory_for_uploads_does_not_grow_with_the_clients(measure, workers):
    few, many = (measure(f"strategy=vrl_sgd K={K}", workers)[1] for K in (6, 18))
    # Round 4 is checked.
    for number in (4, 5):
        assert many[number][2] < few[number][2] + 1


def test_states_that_do_not_fit_go_to_the_file(measure, monkeypatch):
    line = "strategy=vrl_sgd K=6 checkpoint.every=0"
    roomy, _ = measure(line)
    assert not list_stored_states(roomy)

    def measure_available(_):
        # Half of it holds four states of two vectors each.
        return 17 * MODEL_BYTES - memories[-1].nbytes

    memories, create = [], held_states.WorkerMemory
    monkeypatch.setattr(
        held_states, "WorkerMemory", lambda: memories.append(create()) or memories[-1]
    )
    monkeypatch.setattr(held_states, "measure_available_gpu_bytes", measure_available)
    tight, rounds = measure(line)
    assert {client for client, _ in list_stored_states(tight)} == {4, 5}
    assert rounds[5][:2] == pytest.approx([6, 6], abs=0.02)
    assert_same_results(tight, roomy)


@pytest.mark.parametrize("seed", sample(range(100, 114), 3))
def test_crashes_at_random_moments_change_no_bit(gpu, seed, tmp_path, monkeypatch):
    check_random_crashes(seed, tmp_path, monkeypatch, "gpu")
