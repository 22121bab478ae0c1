"""Options on a device without float64, as Apple's GPUs (MPS) are."""

import pytest
import torch

from fedlocal.builders.run import build
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.slots.mixing.robust.statistics import trimmed_mean, weighted_median
from tests.support import fake_cuda

SMALL = "dataset.limit=200 model.hidden=[8] K=8 H=2 rounds=2 batch_size=8"
RULES = "median", "trimmed_mean", "krum", "multi_krum", "bulyan", "geometric_median"


@pytest.fixture(autouse=True)
def device():
    with fake_cuda.present(float64=False):
        yield


def trained(line, device):
    sim = build(compose(f"{SMALL} {line} device={device}").cfg).simulation
    return run_to_completion(sim, initial_progress(sim)).state.server.anchor


@pytest.mark.extended
@pytest.mark.parametrize(
    "line",
    [
        *(
            pytest.param(f"mixing={rule} partition=iid", marks=pytest.mark.slow)
            for rule in RULES[:2]
        ),
        *(f"mixing={rule} partition=iid" for rule in RULES[2:]),
        *(f"mixing={rule} strategy=fedavg" for rule in RULES[:2]),
        "privacy=client privacy.clip=adaptive privacy.seed=0",
    ],
)
def test_it_gives_the_numbers_of_the_cpu(line):
    ours = trained(line, "gpu")
    assert ours.device.type == "gpu"
    torch.testing.assert_close(ours.cpu(), trained(line, "cpu"))


@pytest.mark.extended
@pytest.mark.parametrize("program", ["direct", "recorded"])
def test_the_noise_of_private_gradients_is_drawn_in_float32(program, monkeypatch):
    line, normal = (
        f"privacy=example privacy.seed=0 partition=iid runtime.program={program}",
        KeyedStream.normal,
    )
    ours = trained(line, "gpu")
    monkeypatch.setattr(
        KeyedStream, "normal", lambda self, shape, _: normal(self, shape, torch.float32)
    )
    torch.testing.assert_close(ours.cpu(), trained(line, "cpu"))


@pytest.mark.parametrize("equal", [True, False])
def test_shares_of_many_clients_stay_exact(equal):
    rows = torch.randn(3000, 3, generator=torch.Generator().manual_seed(0))
    rows[:300] = 1e30
    weights = torch.ones(3000) if equal else 1.0 + torch.arange(3000) % 2
    for rule in (weighted_median, lambda *given: trimmed_mean(*given, 0.1)):
        ours = rule(rows.to("gpu"), weights.to("gpu"))
        assert ours.device.type == "gpu" and torch.equal(ours.cpu(), rule(rows, weights))
