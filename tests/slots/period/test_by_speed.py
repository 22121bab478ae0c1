"""Local steps in proportion to the speed of each client."""

import pytest

from fedlocal import Clock, DropOut
from fedlocal.rounds.clock.clock import Trace
from fedlocal.slots.period import AdaComm, BySpeed, GapSet
from strategies import local_sgd
from tests.support.problems.least_squares import least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()


def steps(period, clock, rounds=1, **options):
    result = simulate(PROBLEM, local_sgd(0.01, period), rounds, clock=clock, **options)
    return [record.steps.tolist() for record in result.ledger.records]


@pytest.mark.parametrize(
    ("clock", "expected"),
    [
        (Clock(seconds_per_step=[0.01, 0.03, 1.0]), [12, 4, 1, 12, 4]),
        (Clock("exponential", [0.01, 0.03, 1.0]), [12, 4, 1, 12, 4]),
        (Clock(Trace.of([[1, 1, 2, 5, 1], [1, 3, 4, 3, 1]]), 1.0), [12, 6, 4, 3, 12]),
        (Clock(seconds_per_step=0.0, seconds_per_example=1.0), [8, 5, 12, 4, 6]),
        (Clock(seconds_per_step=0.0), [12] * 5),
    ],
)
def test_steps_follow_the_mean_speeds(clock, expected):
    assert steps(BySpeed(12), clock) == [expected]


def test_the_period_within_goes_on_as_it_would():
    assert steps(BySpeed(GapSet((4, 8))), Clock(seconds_per_step=[1, 2]), 2)[1] == [8, 4, 8, 4, 8]
    adaptive = AdaComm(8, block=1)
    assert steps(BySpeed(adaptive), Clock(), 5) == steps(adaptive, Clock(), 5)


def test_a_client_keeps_its_steps_when_the_fastest_fails():
    clock, faults = Clock(seconds_per_step=[1, 2, 2, 2, 2]), DropOut(outages=[[0, 0]])
    assert steps(BySpeed(8), clock, faults=faults) == [[0, 4, 4, 4, 4]]


def test_it_is_not_applied_twice():
    with pytest.raises(ValueError, match="nested in a second BySpeed"):
        BySpeed(BySpeed(4))
