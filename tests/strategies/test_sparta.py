import numpy as np
import pytest
import torch

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.compress import RandomMask
from tests.oracles import streaming as oracle
from tests.support.equal_weights import diloco, sparta
from tests.support.problems.least_squares import RUNTIMES, distance, simulate, two_layers

pytestmark = pytest.mark.extended

PROBLEM = two_layers()


def drawn(ratio, size, seed, round_index, dtype=torch.float64):
    mask = RandomMask(ratio)
    return mask.of_noise(torch.from_numpy(mask.key(seed, round_index, size)).to(dtype), size)


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    result = simulate(PROBLEM, sparta(0.03, ratio=0.2), 12, runtime=runtime, seed=3)
    masks = [drawn(0.2, 24, 3, t).tolist() for t in range(12)]
    models = oracle.sparta(PROBLEM.gradients, PROBLEM.start, 0.03, masks)
    assert distance(result.client_params, models) < 1e-12
    assert distance(result.params, models.mean(0)) < 1e-12
    assert result.ledger.uplink_bytes == 12 * 5 * (5 * 8 + OVERHEAD)


def test_with_all_coordinates_it_is_local_adamw():
    plain = simulate(PROBLEM, diloco(0.03, 3, 1.0, 0.0), 4)
    assert distance(simulate(PROBLEM, sparta(0.03, 3, ratio=1), 4).params, plain.params) < 1e-14


def test_every_coordinate_is_drawn_equally_often():
    masks = torch.stack([drawn(0.25, 20, 0, t) for t in range(2000)])
    assert all(len(set(mask)) == 5 for mask in masks.tolist())
    assert np.abs(np.bincount(masks.flatten()) - 500).max() < 80


def test_float32_names_the_coordinates_of_a_large_model_exactly():
    exact, narrow = (drawn(1e-6, 10**9, 0, 0, dtype) for dtype in (torch.float64, torch.float32))
    assert torch.equal(exact, narrow) and exact.max() > 1 << 29
