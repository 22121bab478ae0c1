import pytest
import torch

from fedlocal.slots import Round
from fedlocal.slots.mixing import Median
from strategies import fedavg, qffl
from strategies.qffl import FairMean
from tests.oracles.fair import losses_of
from tests.oracles.fair import qffl as oracle
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    identical_clients,
    least_squares,
    simulate,
)

PROBLEM = least_squares()
K = len(PROBLEM.sizes)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("period", "q"), [(1, 1.0), (4, 0.1), (4, 5.0)])
def test_is_algorithm_2(period, q, runtime):
    result = simulate(PROBLEM, qffl(0.05, period, q), 5, runtime=runtime)
    assert distance(result.params, oracle(PROBLEM, 0.05, period, q, [range(K)] * 5)) < 1e-12


def test_sampled_clients_report_their_own_losses():
    result = simulate(PROBLEM, qffl(0.05, 4, 2.0), 6, participation=0.4, seed=2)
    cohorts = [record.clients for record in result.ledger.records]
    assert distance(result.params, oracle(PROBLEM, 0.05, 4, 2.0, cohorts)) < 1e-12


@pytest.mark.parametrize(("q", "moved"), [(0.0, 0.1), (1.0, 0.2167), (2.0, 0.2108)])
def test_two_clients_of_the_reference(q, moved):
    received, losses = torch.tensor([[-0.1], [0.3]]), torch.tensor([0.5, 4.5])
    like = torch.ones(2)
    info = Round(0, received, like / 2, 1.0, torch.tensor(0.1), like, like, losses=losses)
    move, _ = FairMean(q).mix((), torch.ones(1, 1), received, torch.arange(2), info)
    assert move.item() == pytest.approx(moved, abs=5e-5)


@pytest.mark.extended
def test_without_fairness_it_is_fedavg():
    ours = simulate(PROBLEM, qffl(0.05, 4, 0.0), 5, batch_size=2, seed=1)
    theirs = simulate(PROBLEM, fedavg(0.05, 4, weights="uniform"), 5, batch_size=2, seed=1)
    assert distance(ours.params, theirs.params) < 1e-12


@pytest.mark.slow
def test_the_losses_of_the_clients_come_closer():
    ends = [simulate(PROBLEM, qffl(0.05, 1, q), 300).params.numpy() for q in (0.0, 2.0)]
    plain, fair = (losses_of(PROBLEM, end) for end in ends)
    assert fair.std() < 0.8 * plain.std()
    assert fair.max() < 0.9 * plain.max()


def test_equal_clients_take_a_shorter_step():
    same = identical_clients()
    ours, theirs = (simulate(same, qffl(0.05, 4, q), 1).params.numpy() for q in (2.0, 0.0))
    moves = ours - same.start, theirs - same.start
    shorter = moves[0] / moves[1]
    assert 0 < shorter[0] < 1
    assert distance(shorter, shorter[0] + 0 * shorter) < 1e-9


def test_the_loss_is_a_word_of_the_upload():
    ours, theirs = (simulate(PROBLEM, one, 1).ledger for one in (qffl(0.05, 4), fedavg(0.05, 4)))
    assert ours.uplink_bytes - theirs.uplink_bytes == 8 * K
    assert ours.downlink_bytes == theirs.downlink_bytes


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match=r"q must be >= 0, got -1"):
        qffl(q=-1)
    with pytest.raises(ValueError, match="is part of this method"):
        qffl().beside(Median(), None)
