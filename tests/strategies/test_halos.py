from dataclasses import replace
from math import inf

import numpy as np
import pytest

from fedlocal import RegionClock
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots import Timing
from fedlocal.slots.period import Grace
from strategies import async_diloco, halos
from tests.oracles.regions import halos as oracle
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies.timing import away

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
K, SIZE = len(PROBLEM.sizes), OVERHEAD + 8 * len(PROBLEM.start)
CLOCK = RegionClock("exponential", [0.1, 0.13, 0.2, 0.37, 0.9], 0.01, 1e4)
FREE = {"region_latency_seconds": 0.0, "region_bandwidth_bytes": inf}


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(
    ("regions", "every", "merge", "latencies", "bandwidth"),
    [
        ([0, 0, 0, 1, 1], 3, 0.25, [0.3, 0.9], 1e3),
        ([0, 1, 2, 0, 1], 1, 1.0, [0.05, 0.4, 1.5], 1e4),
        ([1, 0, 0, 1, 1], 2, 0.5, [0.0, 0.0], inf),
    ],
)
def test_is_a_loop_over_events(runtime, regions, every, merge, latencies, bandwidth):
    local, world, steps = (0.2, 0.9, 3), (0.15, 0.5, 2), [6, 4, 3, 1, 1]
    strategy = halos(0.03, 6, regions, every, merge, *local, *world)
    clock = replace(CLOCK, region_latency_seconds=latencies, region_bandwidth_bytes=bandwidth)
    result = simulate(PROBLEM, strategy, 9, clock=clock, runtime=runtime)

    def trips(client, trip):
        return away(CLOCK, PROBLEM, steps[client])(client, trip)

    far = [latency + SIZE / bandwidth for latency in latencies]
    given = steps, trips, regions, far, 9 * K, every, merge, local, world
    x, models, seconds, up, down = oracle(PROBLEM.gradients, PROBLEM.start, 0.03, *given)
    last = result.history[-1]
    assert distance(result.params, x) < 1e-12 and up > 5
    assert distance(result.server_state.anchor, np.array(models)[regions]) < 1e-12
    assert last["sim_seconds"] == pytest.approx(seconds, abs=1e-12)
    assert (last["region_uplink_bytes"], last["region_downlink_bytes"]) == (up * SIZE, down * SIZE)
    assert last["uplink_bytes"] == last["downlink_bytes"] == 9 * K * SIZE
    assert sum(one.regions.uplink_bytes.sum() for one in result.ledger.records) == up * SIZE


def test_one_region_whose_global_server_copies_it_is_asynchronous_diloco():
    ours = halos(0.03, 6, 1, 1, 1.0, 0.7 / K, 0.9, K, 1.0, 0.0, 1)
    one, other = (
        simulate(PROBLEM, strategy, 6, batch_size=3, clock=replace(CLOCK, **FREE))
        for strategy in (ours, async_diloco(0.03, 6))
    )
    assert distance(one.params, other.params) < 1e-12
    assert one.history[-1]["sim_seconds"] == other.history[-1]["sim_seconds"]


def test_messages_arrive_when_computed_by_hand():
    # All clients arrive at 1, 2, ... Both regions send at 2, which arrives at 3.5, and the answer
    # at 5, before the updates of that second. They send again at 6.
    clock = RegionClock("constant", 1.0, 0.0, inf, 0.0, None, 0.5, SIZE)
    problem = least_squares((6,) * 4)
    history = simulate(problem, halos(0.03, 1, 2, 4), 9, clock=clock).history
    assert [row["sim_seconds"] for row in history] == [*range(1, 10)]
    assert [row["region_uplink_bytes"] / SIZE for row in history] == [0, 0, 0, 2, 2, 2, 2, 4, 4]
    assert [row["region_downlink_bytes"] / SIZE for row in history] == [0, 0, 0, 0, 2, 2, 2, 2, 4]
    # Only the other client of a region makes an update stale.
    assert history[-1]["staleness"] == 1


def test_a_global_model_that_never_moved_is_named(caplog):
    assert distance(simulate(PROBLEM, halos(), 2).params, PROBLEM.start) == 0
    assert "nothing has reached the global server in 2 rounds" in caplog.text


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: halos(merge=1.5), r"merge must be in \[0, 1\], got 1.5"),
        (lambda: halos(global_every=0), "global_every must be a whole number >= 1"),
        (lambda: halos(region_buffer=0), "region_buffer must be a whole number >= 1"),
        (lambda: halos(momentum=0.9), "region_momentum and outer_momentum"),
        (lambda: replace(halos(), timing=Timing.BARRIER), "acts on arrivals"),
        (lambda: replace(halos(), period=Grace(2, 0.1)), "needs one clock for all clients"),
    ],
)
def test_refusals(make, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, make(), 1)
