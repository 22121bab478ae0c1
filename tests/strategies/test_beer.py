import numpy as np
import pytest
import torch

from fedlocal.rounds.messages.packing import Header, pack
from fedlocal.slots.compress import ErrorFeedback, RandomK, TopK
from fedlocal.slots.mixing import as_graph
from strategies import (
    beer,
    sparq_sgd,
)
from tests.oracles import tracking as oracle
from tests.support.problems.least_squares import distance, simulate
from tests.support.strategies.decentralized import (
    PROBLEM,
    RATE,
    RATES,
    ROUNDS,
    from_the_minimum,
    sent,
)


def largest_three(v):
    return np.where(np.abs(v) >= np.sort(np.abs(v))[-3], v, 0)


def scaled_sign(v):
    return np.abs(v).mean() * np.where(v >= 0, 1, -1)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "compress"), [({}, scaled_sign), ({"uplink": TopK(0.4)}, largest_three)]
)
def test_follows_the_authors_code(options, compress):
    result = simulate(PROBLEM, beer(RATE, "ring", 0.4, **options), ROUNDS)
    matrix = as_graph("ring").matrix(0, 5)
    models = oracle.beer(PROBLEM.gradients, PROBLEM.start, RATES, matrix, 0.4, compress)
    assert distance(result.client_params, models) < 1e-12


@pytest.mark.parametrize("compressor", [TopK(0.5), RandomK(0.5)])
@pytest.mark.slow
def test_reaches_the_minimum(compressor):
    assert from_the_minimum(beer(0.05, "ring", 0.6, compressor), 600) < 1e-6


def test_a_message_has_two_compressed_vectors():
    link, v = TopK(0.4), torch.from_numpy(PROBLEM.start)
    strategy, (message, _) = beer(uplink=link), link.encode(v, (), v[:0])
    packed = pack(Header(0, 0), (message, message), strategy.mixing.layout(7), v.dtype)
    assert sent(strategy) == [2 * len(packed)] * 5


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: beer(gossip_step=0), "gossip_step must be in"),
        (lambda: beer(graph="random_pairs"), "changes from round to round"),
        (lambda: beer(uplink=ErrorFeedback(TopK(0.5))), "without error feedback"),
        (lambda: beer(uplink=sparq_sgd().uplink), "skips messages"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
