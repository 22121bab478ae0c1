"""Mistakes in the call of a model name their remedy."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import fedlocal
from strategies import fedavg

pytestmark = pytest.mark.parametrize(
    "method", [fedavg(), fedlocal.Method()], ids=["slots", "hooks"]
)


def test_a_model_that_takes_its_inputs_as_one_tuple_needs_forward(method):
    loader = DataLoader([((torch.ones(3), 5), k % 2) for k in range(8)], 4)
    with pytest.raises(ValueError, match=r"2 parts of the input .* separate arguments.*forward=f"):
        fedlocal.simulate(nn.Linear(3, 2), [loader], method, 1, device="cpu")


@pytest.mark.parametrize("mode_of_loss", [True, False])
def test_forward_returns_one_kind_of_result_in_both_modes(method, mode_of_loss):
    def forward(model, batch):
        pair = model(batch[0]), batch[1]
        return F.cross_entropy(*pair) if model.training == mode_of_loss else pair

    loader = DataLoader([(torch.ones(3), k % 2) for k in range(8)], 4)
    with pytest.raises(ValueError, match="same kind of result in train and eval mode"):
        fedlocal.simulate(nn.Linear(3, 2), [loader], method, 1, device="cpu", forward=forward)
