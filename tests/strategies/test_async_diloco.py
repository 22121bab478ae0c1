from dataclasses import replace

import pytest

from fedlocal import Clock
from fedlocal.slots.inner import SGD
from fedlocal.slots.outer import OuterSGD
from strategies import async_diloco
from tests.oracles.async_diloco import async_diloco as oracle
from tests.support.equal_weights import diloco
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies.timing import away

PROBLEM = least_squares()
K = len(PROBLEM.sizes)
SECONDS = [0.1, 0.13, 0.2, 0.37, 0.9]
CLOCK = Clock("exponential", SECONDS, latency_seconds=0.01, bandwidth_bytes=1e4)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(
    ("size", "activation", "by_speed", "grace"),
    [(None, 0.0, True, 0.0), (3, 0.2, False, 0.0), (1, 0.0, True, 0.2), (7, 0.1, True, 0.5)],
)
def test_is_a_loop_over_events(runtime, size, activation, by_speed, grace):
    strategy = async_diloco(0.03, 6, size, activation, by_speed, grace)
    result = simulate(PROBLEM, strategy, 6, clock=CLOCK, runtime=runtime)
    steps = [6, 4, 3, 1, 1] if by_speed else [6] * K

    def trips(client, trip):
        return away(CLOCK, PROBLEM, steps[client])(client, trip)

    given = steps, trips, 6 * K, size or K, activation, grace
    x, seconds = oracle(PROBLEM.gradients, PROBLEM.start, 0.03, *given)
    assert distance(result.params, x) < 1e-12
    assert result.history[-1]["sim_seconds"] == pytest.approx(seconds, abs=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(("clock", "grace"), [(Clock(), 0.0), (CLOCK, float("inf"))])
def test_clients_that_start_together_are_diloco(clock, grace):
    ours, theirs = (
        simulate(PROBLEM, strategy, 6, batch_size=3, clock=clock)
        for strategy in (async_diloco(0.03, 4, by_speed=False, grace=grace), diloco(0.03, 4))
    )
    assert distance(ours.params, theirs.params) < 1e-12
    for column in ("uplink_bytes", "downlink_bytes", "sim_seconds"):
        assert ours.history[-1][column] == pytest.approx(theirs.history[-1][column])


# The steps of AdamW are bounded, and so is the damage.
@pytest.mark.parametrize(("inner", "low", "high"), [(SGD(0.01), 0.01, 1e12), (None, 0.5, 20)])
@pytest.mark.slow
def test_it_stays_finite_where_momentum_on_arrival_diverges(inner, low, high):
    delayed = async_diloco(0.01, 10)
    delayed = replace(delayed, inner=inner or delayed.inner)
    plain = replace(delayed, outer=OuterSGD(0.7, 0.9, nesterov=True))
    problem, clock = least_squares((20,) * 8, spread=0.0), Clock("exponential", SECONDS[:4])
    ours, theirs = (simulate(problem, one, 60, clock=clock).history[-1] for one in (delayed, plain))
    assert ours["train_loss"] < low and theirs["train_loss"] > high


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"buffer_size": 0}, "buffer_size must be a whole number >= 1"),
        ({"activation": 0.3}, "activation must be at most 1 / buffer_size = 0.2, got 0.3"),
        ({"grace": -1}, "grace must be"),
        ({"momentum": 0.9}, "outer_momentum"),
    ],
)
def test_refusals(arguments, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, async_diloco(period=2, **arguments), 1)
