"""A short last round carries only its share of the server's momentum."""

import pytest
import torch

import strategies
from fedlocal import synchronize
from tests.support.user_loop import build_network, compute_loss, flatten, single_rank

PERIOD = 8
WITH_MOMENTUM = (
    "bmuf diloco eager_diloco fedacg fedadam fedams fedavgm fedcm fedopt fedyogi noloco"
    " overlap_local_sgd slowmo"
).split()


def measure_idle_move(name, idle_steps):
    """Return how far steps without a gradient move the global model after two rounds."""
    model = build_network()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    sync = synchronize(model, optimizer, getattr(strategies, name)(period=PERIOD), examples=8)
    for step in range(2 * PERIOD + idle_steps):
        if step == 2 * PERIOD:
            with sync.global_model():
                before = flatten(model)
        optimizer.zero_grad()
        ((step < 2 * PERIOD) * compute_loss(model, 0, step)).backward()
        optimizer.step()
        sync.step()
    sync.finish()
    return float((flatten(model) - before).norm())


@pytest.mark.filterwarnings("ignore:this strategy is defined with")
@pytest.mark.parametrize("name", WITH_MOMENTUM)
def test_momentum_moves_the_model_by_at_most_the_share_of_the_period(name):
    with single_rank():
        whole, short = (measure_idle_move(name, steps) for steps in (PERIOD, 1))
    assert 0 < short <= whole / PERIOD + 1e-12
