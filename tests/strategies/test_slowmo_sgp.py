from dataclasses import replace

import numpy as np
import pytest

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.mixing import as_graph
from fedlocal.slots.outer import OuterSGD
from strategies import sgp, slowmo_sgp
from tests.oracles import tracking as oracle
from tests.support.equal_weights import slowmo
from tests.support.problems.least_squares import distance, simulate
from tests.support.strategies.decentralized import PROBLEM, RATE, sent
from tests.support.strategies.gaps import EXACT, client_gap, gap


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("graph", ["one_peer_exponential", "erdos_renyi:0.4:2:directed"])
@pytest.mark.parametrize(("momentum", "buffers"), [(0.0, "reset"), (0.6, "reset"), (0.6, "keep")])
def test_follows_the_paper(graph, momentum, buffers):
    strategy = slowmo_sgp(RATE, 4, graph, 0.8, 0.6, momentum, buffers=buffers)
    base = PROBLEM.gradients, PROBLEM.start, [0.04, 0.02, 0.02], 4, as_graph(graph).cycle(5)
    x = oracle.slowmo_sgp(*base, 0.8, 0.6, momentum, buffers == "reset")
    assert distance(simulate(PROBLEM, strategy, 12).client_params, np.tile(x, (5, 1))) < 1e-12


def test_within_the_first_period_it_is_sgp():
    assert client_gap(PROBLEM, slowmo_sgp(0.02, 6, momentum=0.5), sgp(0.02, momentum=0.5)) == 0


def test_periods_of_one_step_are_slowmo():
    base = {"momentum": 0.6, "nesterov": True, "weight_decay": 0.1}
    assert gap(PROBLEM, slowmo_sgp(0.02, 1, **base), slowmo(0.02, 1, **base)) < EXACT


def test_it_takes_other_outer_optimisers():
    slow = slowmo_sgp(0.02, 2, slow_lr=0.8, slow_momentum=0.6)
    other = replace(slow, mixing=replace(slow.mixing, outer=OuterSGD(0.8, 0.6)))
    assert gap(PROBLEM, slow, other, rounds=6) < EXACT


@pytest.mark.extended
def test_the_exact_mean_takes_the_place_of_the_gossip():
    strategy, message = slowmo_sgp(0.02, 3, "ring"), OVERHEAD + 7 * 8
    assert [sent(strategy, rounds)[0] // message for rounds in (2, 3, 4)] == [2, 1, 2]


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: slowmo_sgp(period=0), "period must be a whole number"),
        (lambda: slowmo_sgp(buffers="average"), "reset or keep"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
