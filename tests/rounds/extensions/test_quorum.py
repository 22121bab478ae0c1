"""Rounds that end when a quorum of their clients has finished."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedlocal import ClientPrivacy, Clock, Deadline, DropOut
from fedlocal.slots.period import BySpeed, FixedTime, GapSet, Quorum
from strategies import fedbuff
from tests.support.equal_weights import local_sgd, vrl_sgd
from tests.support.problems.least_squares import distance, least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
CLOCK = Clock(seconds_per_step=[1, 2, 3, 4, 100], latency_seconds=0.5, bandwidth_bytes=np.inf)


def first_round(period, clock=CLOCK, **options):
    result = simulate(PROBLEM, local_sgd(0.01, period), 1, clock=clock, **options)
    return result.ledger.records[0].steps.tolist(), result.history[0]["sim_seconds"]


@pytest.mark.parametrize(
    ("period", "steps", "seconds"),
    [
        (Quorum(6, clients=1), [6, 3, 2, 1, 0], 7),
        (Quorum(6, clients=1, grace=2.5), [6, 4, 2, 2, 0], 9.5),
        (Quorum(6, 0.4), [6, 6, 4, 3, 0], 13),
        (Quorum(6, 0.5), [6, 6, 6, 4, 0], 19),
        (Quorum(6, clients=1, grace=np.inf), [6] * 5, 601),
        # The server does not know that the last one will have nothing to send.
        (Quorum(6, clients=4, grace=10), [6, 6, 6, 6, 0], 34.5),
        (Quorum(GapSet((2, 9)), clients=2), [2, 2, 1, 1, 0], 5),
        (Quorum(BySpeed(12), clients=4), [12, 6, 4, 3, 0], 13),
        (BySpeed(Quorum(12, clients=4)), [12, 6, 4, 3, 0], 13),
        (Quorum(FixedTime(7.5, most=4), clients=1, grace=2), [4, 3, 2, 1, 0], 7),
        (Quorum(FixedTime(7.5, most=4), clients=2), [4, 3, 2, 1, 0], 8.5),
    ],
)
def test_steps_and_seconds_by_hand(period, steps, seconds):
    assert first_round(period) == (steps, seconds)


def test_a_client_begins_when_the_model_has_arrived():
    clock = replace(CLOCK, seconds_per_step=1.0, latency_seconds=[0, 2, 0, 50, 0])
    assert first_round(Quorum(6, clients=2), clock) == ([6, 4, 6, 0, 6], 8)


@pytest.mark.parametrize("period", [Quorum(6, 1.0), Quorum(6, clients=1, grace=1000)])
def test_nobody_waits_for_a_dead_client(period):
    clock = replace(CLOCK, latency_seconds=[0.5] * 4 + [500])
    assert first_round(period, clock, faults=DropOut(outages=[[4, 0]])) == ([6, 6, 6, 6, 0], 25)


def test_the_mean_is_over_what_was_sent():
    result = simulate(PROBLEM, local_sgd(0.05, Quorum(6, clients=1)), 3, clock=CLOCK)
    x = PROBLEM.start
    for _ in range(3):
        models = [x] * 4
        for i, steps in enumerate([6, 3, 2, 1]):
            for _ in range(steps):
                models[i] = models[i] - 0.05 * PROBLEM.gradients[i](models[i])
        x = np.mean(models, 0)
    assert distance(result.params, x) < 1e-12


def test_a_quorum_of_all_is_a_barrier():
    ours, theirs = (
        simulate(PROBLEM, local_sgd(0.05, period), 5, clock=Clock("exponential"), participation=0.6)
        for period in (Quorum(4, 1.0), 4)
    )
    assert torch.equal(ours.params, theirs.params)
    assert ours.history[-1]["sim_seconds"] == pytest.approx(theirs.history[-1]["sim_seconds"])


@pytest.mark.parametrize(
    ("run", "said"),
    [
        (lambda: Quorum(4, 3), r"share of a quorum must be in \(0, 1\], got 3"),
        (lambda: Quorum(4, clients=0), "clients in a quorum must be"),
        (lambda: Quorum(4, grace=-1), "grace must be"),
        (lambda: replace(vrl_sgd(), period=Quorum(4)), "breaks that"),
        (lambda: fedbuff(period=Quorum(4)), "timing=asynchronous breaks that"),
        (lambda: first_round(Quorum(4, clients=6)), "6 clients is more than K=5"),
        (lambda: first_round(Quorum(4), deadline=Deadline(3.0)), "would both end a round"),
        (
            lambda: first_round(Quorum(4), privacy=ClientPrivacy(noise=1.0, clip=1.0)),
            "the same number of local steps",
        ),
    ],
)
def test_refusals(run, said):
    with pytest.raises(ValueError, match=said):
        run()
