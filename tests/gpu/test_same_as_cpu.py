"""Runs on a device that is not the CPU give the CPU's numbers: `tests/support/fake_cuda/`."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

import fedlocal
from fedlocal import CrossEntropy, Distributed, Evaluate, Loop, Vmapped, read_rows
from fedlocal.objective import metrics
from fedlocal.vectors.trees import leaves
from tests.support import fake_cuda
from tests.support.choices import sample
from tests.support.flower.rig import Rig
from tests.support.problems import ragged
from tests.support.runs import MEASURED, final, held
from tests.support.runtime.stacked import batched, stack
from tests.support.strategies_in_conf import one_of_each, strategy_of

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def device():
    with fake_cuda.present(float64=False):
        yield


def assert_near(ours, theirs):
    """Rows of metrics differ by rounding only."""
    assert len(ours) == len(theirs)
    for one, other in zip(ours, theirs, strict=True):
        for key in one.keys() - set(MEASURED):
            assert one[key] == (other[key] and pytest.approx(other[key], 1e-4, nan_ok=True)), key


def simulate(name, device, model=None, clients=None, **given):
    clients = clients or ragged.ragged_clients()
    given = {"rounds": 2, "batch_size": 6, "test": clients[0]} | given
    strategy = strategy_of(name, "lr=0.1")
    model = model or ragged.model_for(strategy)
    return fedlocal.simulate(model, clients, strategy, device=device, progress=False, **given)


@pytest.mark.parametrize("name", sample(one_of_each("mixing", "uplink"), 12))
def test_every_strategy(name):
    ours, theirs = simulate(name, "gpu"), simulate(name, "cpu")
    assert ours.params.device == torch.device("gpu:0")
    torch.testing.assert_close(ours.params.cpu(), theirs.params)
    assert_near(ours.history, theirs.history)


CLASSES = {"f1": metrics.MacroF1(), "top": metrics.TopKAccuracy(2), "auroc": metrics.AUROC()}
NUMBERS = {
    "mse": metrics.MeanSquaredError(),
    "mae": metrics.MeanAbsoluteError(),
    "r2": metrics.R2(),
}


@pytest.mark.parametrize(
    "given",
    [
        {"metrics": CLASSES, "loss": CrossEntropy(class_weights="balanced")},
        {"evaluate": Evaluate(clients=True, fine_tune_steps=1, strict=True), "diagnostics": True},
    ],
)
def test_evaluations(given):
    ours, theirs = (simulate("scaffold", device, **given) for device in ("gpu", "cpu"))
    assert_near(ours.history, theirs.history)


def test_predicted_numbers():
    clients = [(x, x[:, :1] * 2) for x, _ in ragged.ragged_clients()]
    given = {"model": nn.Linear(5, 1), "clients": clients, "loss": nn.MSELoss()}
    ours, theirs = (
        simulate("fedavg", device, **given, metrics=NUMBERS) for device in ("gpu", "cpu")
    )
    assert_near(ours.history, theirs.history)


def run_of(device, runtime):
    return ragged.simulation(
        strategy_of("scaffold"), runtime, dtype=torch.float32, rounds=3, device=device
    )


def assert_equal_states(ours, theirs):
    for one, other in zip(leaves(held(ours)), leaves(held(theirs)), strict=True):
        assert not one.numel() or one.device.type == "gpu"
        torch.testing.assert_close(one.cpu(), other)


@pytest.mark.parametrize(
    "runtime", [Loop(), Vmapped(program="recorded"), Vmapped(clients_per_batch=2)]
)
def test_every_runtime(runtime):
    assert_equal_states(final(run_of("gpu", runtime)), final(run_of("cpu", runtime)))


def test_stacked_jobs():
    (one, other), _ = stack([batched(run_of("gpu", Vmapped()), name) for name in "01"])
    expected = final(run_of("cpu", Vmapped()))
    assert_equal_states(one, expected)
    assert_equal_states(other, expected)


def test_nodes_of_flower():
    _, state, _ = Rig(run_of("gpu", Vmapped()), 2).run()
    expected = final(run_of("cpu", Vmapped()))
    for one, other in zip(leaves(state.server), leaves(expected.server), strict=True):
        torch.testing.assert_close(one.cpu(), other)


@pytest.fixture
def group(tmp_path, monkeypatch):
    """This process is all of those that torchrun started."""
    monkeypatch.setenv("RANK", "0")
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/met", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_processes_of_torchrun(group):
    assert_equal_states(final(run_of("gpu", Distributed())), final(run_of("cpu", Vmapped())))


def test_the_command_goes_on_from_a_checkpoint(cli, here):
    """The first command of the README, with fewer rounds."""
    quick = "H=2", "checkpoint.keep=true"
    for device in ("cpu", "gpu"):
        for words in (*quick, "rounds=2", f"device={device}"), ("rounds=3",):
            place = f"hydra.run.dir={device}" if len(words) > 1 else f"resume={device}"
            outcome = cli(*words, place)
            assert outcome.code == 0, outcome.err
    assert_near(read_rows(here / "gpu"), read_rows(here / "cpu"))


def test_float64_is_refused(cli):
    assert cli("device=gpu", "dtype=float64").refused == (
        "fedlocal: the device gpu has no float64; run with dtype=float32 or device=cpu"
    )


class OfKernels(nn.Module):
    """Needs its device to be the thread's current one, as Triton's kernels do."""

    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(5, 3)

    def forward(self, x):
        return self.inner(fake_cuda.kernel(x))


def test_the_device_of_a_run_is_the_current_one():
    for device in ("gpu:1", "gpu:0"):
        assert simulate("local_sgd", device, OfKernels()).params.device == torch.device(device)


def test_rounded_convolutions_are_batched_too(monkeypatch):
    """A GPU rounds the factors of one client's convolution, and not of those of several."""
    on_host, convolutions = fake_cuda._on_host, set()

    def rounding(operation, name, index, is_tf32, given, named):
        if name in ("convolution", "convolution_backward"):
            alone = given[-1 if name == "convolution" else -2] == 1
            convolutions.add((alone, is_tf32))
            is_tf32 &= alone
        return on_host(operation, name, index, is_tf32, given, named)

    monkeypatch.setattr(fake_cuda, "_on_host", rounding)
    fake_cuda.gpu.tf32 = True
    draws = torch.Generator().manual_seed(0)
    shape = 8, 3, 6, 6
    clients = [(torch.randn(shape, generator=draws), torch.arange(8) % 3) for _ in range(3)]
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3))
    result = simulate("local_sgd", "gpu", model, clients)
    assert "one client at a time" not in result.executor
    assert {(True, True), (False, True), (True, False)} <= convolutions
