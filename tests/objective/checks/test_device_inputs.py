"""Batches and parameters reach a GPU's kernels in the form that those need."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal.data.lazy.structures import move_and_cast_batch
from fedlocal.objective import construction
from fedlocal.objective.checks.dry_run import DryRun
from fedlocal.objective.checks.write_trial import find_parameters_to_align
from strategies import fedavg
from tests.support import fake_cuda

X = torch.randn(8, 1, 4, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(8) % 4


class Pooling(nn.Module):
    def __init__(self, attend):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(1))
        self.query = nn.Parameter(torch.ones(4))
        self.attend = attend

    def forward(self, x):
        return self.attend(self.query.expand(len(x), 1, 1, 4), x, self.gain * x).flatten(1)


def test_only_a_direct_argument_of_fused_attention_needs_alignment():
    model = Pooling(F.scaled_dot_product_attention)
    assert find_parameters_to_align(DryRun(model, F.cross_entropy, X, Y)) == {"query"}


@pytest.mark.extended
@pytest.mark.parametrize(
    "forward",
    [pytest.param(None, marks=pytest.mark.slow), lambda model, batch: (model(batch[0]), batch[1])],
)
def test_such_a_parameter_is_aligned_and_trained(forward, monkeypatch):
    def attend(query, key, value):
        assert query.is_cpu or query.storage_offset() == 0
        return (query @ key.mT).softmax(-1) @ value

    def run(device):
        options = {"device": device, "forward": forward, "runtime": "loop"}
        return fedlocal.simulate(Pooling(attend), [(X, Y)], fedavg(0.1, 2), 1, 4, **options).params

    # This device has no fused attention.
    monkeypatch.setattr(construction, "find_parameters_to_align", lambda _: {"query"})
    with fake_cuda.present():
        found = run("gpu").cpu()
    torch.testing.assert_close(found, run("cpu"))


@pytest.mark.extended
@pytest.mark.parametrize("slots", [False, True])
def test_a_dataclass_is_moved_as_a_copy_with_its_dtypes(slots):
    @dataclass(frozen=True, slots=slots)
    class Batch:
        x: torch.Tensor
        rest: list

    batch = Batch(X.double(), [Batch(Y, ["text"])])
    with fake_cuda.present():
        moved = move_and_cast_batch(batch, torch.empty(0, device="gpu"))
        assert moved.x.device.type == moved.rest[0].x.device.type == "gpu"
        assert moved.x.dtype == torch.float64 and moved.rest[0].rest == ["text"]
    assert batch.x.is_cpu and batch.rest[0].x.is_cpu


def test_lengths_on_the_gpu_get_advice():
    def refuse(*_):
        raise RuntimeError("'lengths' argument should be a 1D CPU int64 tensor, but got 1D cuda:0")

    with pytest.raises(ValueError, match=r"pass lengths.cpu\(\)"):
        fedlocal.simulate(nn.Linear(4, 4), [(X, Y)], fedavg(), 1, forward=refuse, device="cpu")
