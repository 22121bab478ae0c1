"""Losses, metrics and sums have at least 32 bits, also for a model that computes in 16."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal import Vmapped
from strategies import local_sgd
from tests.support.usercode.plain import seeded
from tests.support.usercode.writers import Narrow, make_clients

pytestmark = pytest.mark.extended

X, Y = make_clients()[0]
WEIGHTS = torch.tensor([1.0, 2.0, 0.5, 4.0])


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", Vmapped(program="recorded")])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_losses_and_metrics_are_those_of_float32_outputs(dtype, runtime):
    # Without a bias, batched and single products are rounded alike.
    layer = seeded(lambda: nn.Linear(4, 4, bias=False))
    model = layer.half() if dtype == torch.float16 else nn.Sequential(layer.float(), Narrow())
    output, weights = model(X.to(layer.weight)).detach().float(), WEIGHTS.to(dtype)
    # The learning rate changes no weight, so every step has the same loss.
    (row,) = fedlocal.simulate(
        model, [(X, Y)] * 2, local_sgd(1e-20, 30), 1, None,
        lambda output, y: F.cross_entropy(output, y, weights), (X, Y),
        metrics={"total": lambda output, y: output.exp().sum()}, runtime=runtime, device="cpu",
    ).history  # fmt: skip
    losses = [row[f"{kind}_loss"] for kind in ("local", "train", "test")]
    assert losses == pytest.approx([float(F.cross_entropy(output, Y, WEIGHTS))] * 3, rel=1e-6)
    assert row["test_total"] == pytest.approx(float(output.exp().sum()), rel=1e-6)


def test_micro_batches_of_a_float16_model_are_summed_in_float32():
    model, clients = seeded(lambda: nn.Linear(4, 4)).half(), [(X[[0] * 200], Y[[0] * 200])]
    single, summed = (
        fedlocal.simulate(model, clients, local_sgd(1.0, 1), 1, n, accumulate=n, device="cpu")
        for n in (1, 200)
    )
    assert torch.equal(single.params, summed.params)


def test_the_mean_of_equal_float16_buffers_is_exact():
    model = nn.BatchNorm1d(4).half()
    result = fedlocal.simulate(model, [(X, Y)] * 500, local_sgd(0.1, 3), 1, None, device="cpu")
    assert result.server_state.buffers[-1] == 3
