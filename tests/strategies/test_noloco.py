from dataclasses import replace

import numpy as np
import pytest

from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.compress import QSGD
from fedlocal.slots.mixing import RandomPairs, as_graph, describe, spectral_gap
from fedlocal.slots.outer import OuterSGD
from strategies import ad_psgd, choco_sgd, d_psgd, noloco
from tests.oracles import diloco_variants as oracle
from tests.support.equal_weights import diloco
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("count", [1, 4, 5])
def test_follows_the_paper(runtime, count):
    problem = least_squares(PROBLEM.sizes[:count])
    result = simulate(problem, noloco(0.03, 4, 0.6, 0.5, 0.8, seed=3), 6, runtime=runtime)
    groups = [[*map(np.flatnonzero, RandomPairs(3).matrix(t, count))] for t in range(6)]
    models = oracle.noloco(problem.gradients, problem.start, 0.03, 4, groups, 0.5, 0.6, 0.8)
    assert distance(result.client_params, models) < 1e-12
    assert distance(result.params, models.mean(0)) < 1e-12
    for record, of_round in zip(result.ledger.records, groups, strict=True):
        sent = [(len(group) - 1) * (OVERHEAD + 7 * 8) for group in of_round]
        assert record.uplink_bytes.tolist() == record.downlink_bytes.tolist() == sent


def test_two_clients_are_diloco_with_plain_momentum():
    pair, theirs = least_squares((6, 9)), replace(diloco(0.03, 4), outer=OuterSGD(0.7, 0.5))
    assert distance(*(simulate(pair, one, 6).params for one in (noloco(0.03, 4), theirs))) < 1e-12


@pytest.mark.parametrize("count", [2, 3, pytest.param(6, marks=pytest.mark.slow), 7])
def test_all_pairs_are_equally_likely(count):
    graph = as_graph("random_pairs:1")
    matrices = np.stack([graph.matrix(t, count) for t in range(600)])
    assert np.isin(matrices, (0, 0.5, 1)).all() and (matrices == matrices.swapaxes(1, 2)).all()
    assert ((matrices == 1).sum((1, 2)) == count % 2).all() and (matrices.sum(1) == 1).all()
    # W W = W, so the mean of W tells what is left of the squared disagreement.
    left = np.linalg.eigvalsh(matrices.mean(0))[:-1]
    assert left == pytest.approx((1 - spectral_gap(graph, count)) ** 2, abs=0.07)


def test_the_pairs_are_a_graph_for_other_methods():
    said = "random_pairs:0 of 5: spectral gap 0.293, each client talks to 0 to 1 in a round, drawn"
    assert describe(as_graph("random_pairs"), 5).startswith(said)
    history = simulate(PROBLEM, d_psgd(0.05, graph="random_pairs"), 20).history
    assert history[-1]["train_loss"] < history[0]["train_loss"]


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        (lambda: noloco(pull=0), "pull must be"),
        (lambda: replace(noloco(), uplink=QSGD(4)), "reads every upload exactly"),
        (lambda: ad_psgd(graph="random_pairs"), "draws its pairs itself"),
        (lambda: choco_sgd(graph="random_pairs"), "changes from round to round"),
    ],
)
def test_refusals(strategy, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, strategy(), 1)
