"""The networks of published benchmarks, against plain PyTorch versions of their sources."""

import pytest
import torch
from torch import nn

from fedlocal import models


def seeded(make, *arguments, **named):
    torch.manual_seed(3)
    return make(*arguments, **named)


def test_a_random_logistic_regression_starts_as_a_linear_layer():
    ours, plain = seeded(models.logistic, (13,), 2, init="random"), seeded(nn.Linear, 13, 1)
    assert torch.equal(ours.linear.weight, plain.weight)
    assert torch.equal(ours.linear.bias, plain.bias)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: models.logistic((3,), 2, init="ones"),
            "model logistic: init must be zeros or random, got 'ones'",
        ),
    ],
)
def test_refusals(make, message):
    with pytest.raises(ValueError) as error:
        make()
    assert str(error.value) == message
