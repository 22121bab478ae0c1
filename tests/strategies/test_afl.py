import pytest
import torch

from fedlocal.slots import Round
from strategies import afl
from strategies.afl import WorstMixture, project_onto_simplex
from tests.oracles.fair import afl as oracle
from tests.oracles.fair import losses_of
from tests.support.equal_weights import minibatch_sgd
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

PROBLEM = least_squares()
K = len(PROBLEM.sizes)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("period", "ascent"), [(1, "projected"), (4, "exponentiated")])
def test_is_the_paper(period, ascent, runtime):
    result = simulate(PROBLEM, afl(0.05, period, 0.1, ascent), 6, runtime=runtime)
    cohorts = [list(range(K))] * 6
    w, weights = oracle(PROBLEM, 0.05, period, 0.1, cohorts, ascent == "projected")
    assert distance(result.params, w) < 1e-12
    assert distance(result.server_state.mixing.weights, weights) < 1e-12


def test_clients_that_do_not_take_part_keep_their_weights():
    result = simulate(PROBLEM, afl(0.05, 4, 0.5, "exponentiated"), 6, participation=0.4, seed=2)
    cohorts = [record.clients for record in result.ledger.records]
    w, weights = oracle(PROBLEM, 0.05, 4, 0.5, cohorts, project=False)
    assert distance(result.params, w) < 1e-12
    assert distance(result.server_state.mixing.weights, weights) < 1e-12
    assert weights.sum() == pytest.approx(1)


@pytest.mark.parametrize(
    ("ascent", "weights"), [("projected", [0.3, 0.7]), ("exponentiated", [0.4013, 0.5987])]
)
def test_two_clients_of_the_reference(ascent, weights):
    mixing, one = WorstMixture(0.1, ascent), torch.ones(1, 1)
    received, like = torch.tensor([[-0.1], [0.3]]), torch.ones(2)
    info = Round(0, received, like, 1.0, like, like, like, losses=torch.tensor([0.5, 4.5]))
    move, state = mixing.mix(mixing.init(one[0], 2), one, received, torch.arange(2), info)
    assert move.item() == pytest.approx(0.1)
    assert state.weights.tolist() == pytest.approx(weights, abs=5e-5)


def test_the_nearest_point_of_the_simplex():
    assert project_onto_simplex(torch.tensor([2.5, 0.5])).tolist() == [1, 0]
    assert project_onto_simplex(torch.tensor([0.2, 0.5, 0.3])).tolist() == pytest.approx(
        [0.2, 0.5, 0.3]
    )


def test_equal_weights_are_minibatch_sgd():
    ours = simulate(PROBLEM, afl(0.05, 1, 0.0), 6, batch_size=2, seed=1)
    theirs = simulate(PROBLEM, minibatch_sgd(0.05), 6, batch_size=2, seed=1)
    assert distance(ours.params, theirs.params) < 1e-12


@pytest.mark.slow
def test_the_worst_client_gains():
    plain, fair = (simulate(PROBLEM, afl(0.02, 1, gamma), 300) for gamma in (0.0, 0.02))
    worst = [losses_of(PROBLEM, one.params.numpy()).max() for one in (plain, fair)]
    assert worst[1] < 0.8 * worst[0]


def test_sampling_needs_the_other_ascent():
    with pytest.raises(ValueError, match=r"projected.*every client takes part"):
        simulate(PROBLEM, afl(), 1, participation=0.4)
    with pytest.raises(ValueError, match="ascent must be projected or exponentiated"):
        afl(ascent="softmax")  # type: ignore[arg-type]
