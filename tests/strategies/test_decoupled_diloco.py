import numpy as np
import pytest

from fedlocal import Clock, DropOut
from strategies import decoupled_diloco
from tests.oracles.diloco_variants import decoupled
from tests.support.equal_weights import streaming_diloco
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
THIRDS = [[0, 1, 2], [3, 4, 5], [6]]
CLOCK = Clock(seconds_per_step=[1, 2, 3, 4, 20], latency_seconds=0.25, bandwidth_bytes=np.inf)


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("delay", "seconds"), [(0, [7.5, 13.5]), (1, [7, 13]), (2, [7, 13])])
def test_follows_the_paper_while_the_fastest_client_fails_and_returns(runtime, delay, seconds):
    strategy, faults = decoupled_diloco(0.03, 18, 3, delay, 1, 1.0), DropOut(outages=[[0, 2, 6]])
    result = simulate(PROBLEM, strategy, 10, clock=CLOCK, faults=faults, runtime=runtime)
    steps = [[0, 6, 4, 3, 0] if 2 <= t < 6 else [6, 3, 2, 1, 0] for t in range(10)]
    assert [record.steps.tolist() for record in result.ledger.records] == steps
    x = decoupled(PROBLEM.gradients, PROBLEM.start, 0.03, THIRDS, steps, PROBLEM.sizes, delay)
    assert distance(result.params, x) < 1e-12
    assert result.history[-1]["sim_seconds"] == 6 * seconds[0] + 4 * seconds[1]


@pytest.mark.parametrize("delay", [0, pytest.param(1, marks=pytest.mark.slow), 3])
def test_equal_clients_are_streaming_diloco(delay):
    ours, theirs = (
        simulate(PROBLEM, strategy, 7, batch_size=3)
        for strategy in (
            decoupled_diloco(0.03, 9, 3, delay),
            streaming_diloco(0.03, 9, 3, delay, 0),
        )
    )
    assert distance(ours.params, theirs.params) < 1e-12
    for column in ("uplink_bytes", "downlink_bytes", "sim_seconds"):
        assert ours.history[-1][column] == pytest.approx(theirs.history[-1][column])
