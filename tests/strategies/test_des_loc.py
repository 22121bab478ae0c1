import numpy as np
import pytest
import torch

from fedlocal.builders.run import build
from fedlocal.rounds.extensions.deadline import compute_max_traffic
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.rounds.messages.payload import pack_broadcast
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.rounds.synchronous import plan_round
from fedlocal.slots.inner import AdamW
from fedlocal.slots.inner.wrappers import Desynced
from tests.oracles.local_adam import local_adam as oracle
from tests.support.equal_weights import des_loc, diloco, local_adam
from tests.support.problems import ragged
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("first", "second"), [(3, 6), (3, 2)])
def test_averages_each_with_its_own_period(runtime, first, second):
    result = simulate(PROBLEM, des_loc(LR, H, first, second), 13, runtime=runtime)
    x = oracle(PROBLEM.gradients, PROBLEM.start, 13 * H, LR, (H, first * H, second * H))
    assert distance(result.params, x) < 1e-12


def test_with_equal_periods_it_is_local_adam_to_the_bit():
    pair = des_loc(LR, H, 1, 1, weights="examples"), local_adam(LR, H, weights="examples")
    assert torch.equal(*(simulate(PROBLEM, one, 4, batch_size=2).params for one in pair))


def test_moments_that_never_travel_are_diloco_without_an_outer_step():
    pair = des_loc(LR, H, 99, 99, eps=1e-8), diloco(LR, H, 1.0, 0.0, 0.0, (0.9, 0.999))
    assert torch.equal(*(simulate(PROBLEM, one, 4, batch_size=2).params for one in pair))


def test_moments_count_in_the_rounds_in_which_they_travel():
    records = simulate(PROBLEM, des_loc(LR, H, 2, 3), 7).ledger.records
    # Numbers beside three flags: the model; the first moment; the second with the count of steps.
    numbers = np.array([7, 7 + 7, 7 + 8, 7 + 7, 7, 7 + 7 + 8, 7])
    up = (OVERHEAD + 3 + 8 * numbers).tolist()
    assert [record.uplink_bytes[0] for record in records] == up
    assert [record.downlink_bytes[0] for record in records] == [up[0], *up[:-1]]


def test_packed_broadcasts_and_deadlines_have_the_lengths_of_the_ledger():
    sim = ragged.simulation(des_loc(LR, 2, 2, 3), rounds=7)
    state = init_run_state(sim)
    for _ in range(sim.rounds):
        packed = pack_broadcast(sim, state, 0, send_full_model=True)
        up, down = compute_max_traffic(sim, plan_round(sim, state))
        state, _, record = run_single_round(sim, state)
        assert (record.uplink_bytes == up).all()
        assert {*record.downlink_bytes} == {*down} == {len(packed)}


def test_a_companion_steps_as_beside_local_adam():
    ours, theirs = (
        build(composed(f"strategy={name}", "companion=ditto")).simulation.strategy.companion
        for name in ("des_loc", "local_adam")
    )
    assert ours == theirs


def test_what_has_no_meaning_is_refused():
    with pytest.raises(ValueError, match="needs: every client takes part in every round"):
        simulate(PROBLEM, des_loc(), 1, participation=0.6)
    with pytest.raises(ValueError, match=r"second_every must be a whole number >= 1, got 1\.5"):
        des_loc(second_every=1.5)
    with pytest.raises(ValueError, match="every needs 3 numbers"):
        Desynced(AdamW(LR), (1, 2))
    with pytest.raises(ValueError, match="give buffers='keep'"):
        Desynced(AdamW(LR, "reset"), (1, 2, 2))
