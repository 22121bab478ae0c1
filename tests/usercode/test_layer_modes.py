"""A layer that the user has put into eval mode stays there, or the run says that it does not."""

import pytest
import torch
from torch import nn

from fedlocal import Method, simulate
from strategies import fedavg

pytestmark = pytest.mark.extended

CLIENTS = [(torch.eye(4), torch.arange(4) % 2)]


class Keeping(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)[1].eval()
        return self


@pytest.mark.parametrize("kind", [fedavg, Method])
def test_eval_mode_of_a_batch_norm_holds_or_is_named(kind):
    layers = nn.Linear(4, 2), nn.BatchNorm1d(2).eval()
    assert not simulate(Keeping(*layers), CLIENTS, kind(period=1), 1).model[1].running_mean.any()
    with pytest.warns(UserWarning, match="the layer 1 is in eval mode"):
        simulate(nn.Sequential(*layers), CLIENTS, kind(period=1), 1)
