"""A user's rule or `Method` can weight clients by their batch sizes."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal.slots.mixing import Mixing, WeightedMean
from tests.support.equal_weights import local_sgd

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Delegating(Mixing):
    weights: str | None = None
    means: tuple = ()

    def weigh(self, counts, steps):
        return (self.means or [WeightedMean(self.weights)])[0].weigh(counts, steps)

    def mix(self, *arguments):
        return WeightedMean().mix(*arguments)


@pytest.mark.parametrize(
    ("method", "rule"),
    [
        (replace(local_sgd(0.5, 1), mixing=Delegating("batch_size")), None),
        (replace(local_sgd(0.5, 1), mixing=Delegating(means=(WeightedMean("batch_size"),))), None),
        (fedlocal.Method(0.5, 1), WeightedMean("batch_size")),
    ],
)
def test_the_mean_follows_the_batch_sizes(method, rule):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    clients = [(torch.ones(8, 1), torch.full((8, 1), target)) for target in (0.5, 10.5)]
    result = fedlocal.simulate(
        model, clients, method, 1, [2, 8], loss=nn.MSELoss(), mixing=rule, progress=False
    )
    # Each client reaches its target in one step.
    assert result.params.item() == pytest.approx(0.2 * 0.5 + 0.8 * 10.5)
