from dataclasses import replace
from functools import partial
from math import inf

import numpy as np
import pytest

from fedlocal import Checkpointing, Clock, Deadline, Goal, RegionClock, load_ledger, replay
from fedlocal.builders.run import build
from fedlocal.rounds.clock import Trace
from fedlocal.rounds.ledger import pack_records, save_ledger, unpack_records
from fedlocal.rounds.messages.packing import OVERHEAD
from fedlocal.slots.correction import NoCorrection
from strategies import fedavg, hierarchical_fedavg
from tests.oracles.regions import hierarchical_fedavg as oracle
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies_in_conf import composed

PROBLEM = least_squares()
SIZE = OVERHEAD + 8 * len(PROBLEM.start)
COLUMNS = "region_uplink_bytes", "region_downlink_bytes"


def column(result, name):
    return [row[name] for row in result.history]


@pytest.mark.extended
@pytest.mark.each_value(keep=["2-listed0-examples-0.4-vmapped"])
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("participation", [1.0, 0.4])
@pytest.mark.parametrize(
    ("regions", "listed", "weights"),
    [(2, [0, 0, 0, 1, 1], "examples"), ([2, 0, 1], [2, 0, 1, 2, 0], "uniform")],
)
def test_is_means_of_means(runtime, participation, regions, listed, weights):
    strategy = hierarchical_fedavg(0.05, 4, regions, 3, weights=weights)
    result = simulate(PROBLEM, strategy, 8, runtime=runtime, participation=participation)
    cohorts = [record.clients for record in result.ledger.records]
    sizes = PROBLEM.sizes if weights == "examples" else [1] * 5
    run = partial(oracle, PROBLEM.gradients, PROBLEM.start, 0.05, 4, listed, sizes, 3)
    # The run ends inside a cycle, with a mean that the regions do not train on.
    x, models = run(cohorts)
    assert distance(result.params, x) < 1e-12
    assert distance(result.server_state.anchor, [models[g] for g in listed]) < 1e-12
    for name in COLUMNS:
        assert column(result, name) == [
            count * len(models) * SIZE for count in (0, 0, 1, 1, 1, 2, 2, 3)
        ]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("participation", [1.0, 0.6])
@pytest.mark.parametrize(("regions", "every"), [(1, 3), (3, 1)])
def test_one_region_or_a_global_mean_in_every_round_is_fedavg(participation, regions, every):
    clock = RegionClock("exponential", region_latency_seconds=0, region_bandwidth_bytes=inf)
    ours, theirs = (
        simulate(PROBLEM, strategy, 7, batch_size=3, participation=participation, clock=clock)
        for strategy in (hierarchical_fedavg(0.05, 4, regions, every), fedavg(0.05, 4))
    )
    assert distance(ours.params, theirs.params) < 1e-13
    for name in ("train_loss", "uplink_bytes", "downlink_bytes", "sim_seconds"):
        assert column(ours, name) == pytest.approx(column(theirs, name), rel=1e-12)
    assert {*ours.history[-1]} - {*theirs.history[-1]} == {*COLUMNS}


def test_no_model_is_evaluated_before_the_far_links_have_carried_it():
    losses = column(simulate(PROBLEM, hierarchical_fedavg(0.05, 4, 2, 3), 6), "train_loss")
    assert losses[0] == losses[1] > losses[2] == losses[3] == losses[4] > losses[5]


@pytest.mark.parametrize("limit", [{}, {"goal": Goal("local_steps", 12)}], ids=["rounds", "budget"])
def test_a_run_that_ends_inside_a_cycle_equals_one_with_a_shorter_cycle(limit, caplog):
    given = {"participation": 0.6, "clock": RegionClock("exponential")}
    cut = simulate(PROBLEM, hierarchical_fedavg(0.05, 4, 2, 5), 9 if limit else 3, **given, **limit)
    whole = simulate(PROBLEM, hierarchical_fedavg(0.05, 4, 2, 3), 3, **given)
    assert distance(cut.params, whole.params) < 1e-13 and "nothing has reached" not in caplog.text
    for name in ("train_loss", "sim_seconds", *COLUMNS):
        assert column(cut, name) == pytest.approx(column(whole, name), rel=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_an_extended_run_equals_the_longer_run(seed, tmp_path):
    rng = np.random.default_rng(seed)
    every = int(rng.integers(3, 6))
    limits = np.cumsum(rng.integers(1, 4, 4)).tolist()
    run = partial(
        simulate,
        PROBLEM,
        hierarchical_fedavg(0.05, 2, 2, every),
        participation=0.6,
        clock=RegionClock("exponential"),
        checkpoint=Checkpointing(1, keep=True, best="train_loss"),
    )
    assert any(rounds % every for rounds in limits[:-1])
    for rounds in limits:
        extended, whole = run(rounds, resume=tmp_path), run(rounds)
        assert extended.params.equal(whole.params) and extended.last.params.equal(whole.last.params)
        assert len(extended.best.history) == len(whole.best.history)
        for row, other in zip(extended.history, whole.history, strict=True):
            assert row | {"wall_seconds": 0} == other | {"wall_seconds": 0}
        times = replay(extended.ledger, RegionClock("exponential"), 0)
        assert times.tolist() == column(whole, "sim_seconds")


def test_a_method_without_regions_says_that_it_ignores_their_links(caplog):
    build(composed("clock=regions", "dataset=quadratic"))
    assert "this method has no regions" in caplog.text


def test_seconds_are_those_computed_by_hand():
    # Clients' messages take 0.5 in all. Region 0 computes for 1, 4, 1, 4 and region 1 for 3, 1, 3,
    # 1; a message of theirs takes 2 and 4.
    steps = Trace.of([[1, 0.5, 3, 2], [1, 4, 1, 1]])
    clock = RegionClock(steps, 1.0, 0.25, inf, 0.0, None, [1.0, 3.0], SIZE)
    result = simulate(least_squares((6,) * 4), hierarchical_fedavg(0.05, 1, 2, 2), 4, clock=clock)
    # The regions are at (1.5, 3.5) and (6, 5). The global server has both at 9, and they have its
    # answer at (11, 13). Then (12.5, 16.5) and (17, 18), 22 at the global server, and (24, 26).
    assert column(result, "sim_seconds") == [3.5, 13, 16.5, 26]


@pytest.mark.extended
def test_a_stored_ledger_gives_the_seconds_of_a_run_under_another_clock(tmp_path):
    other = RegionClock("exponential", [0.1, 0.3], region_latency_seconds=[2.0, 0.1], spread=0.5)
    first, second = (
        simulate(PROBLEM, hierarchical_fedavg(0.05, 4, 3, 3), 8, participation=0.6, clock=clock)
        for clock in (Clock(), other)
    )
    save_ledger(first.ledger, tmp_path / "ledger.npz")
    stored = load_ledger(tmp_path / "ledger.npz")
    packed = replace(stored, records=tuple(unpack_records(pack_records(stored.records))))
    for ledger in (stored, packed):
        assert replay(ledger, other, 0).tolist() == column(second, "sim_seconds")


def test_a_ledger_without_regions_has_no_columns_for_them(tmp_path):
    save_ledger(simulate(PROBLEM, fedavg(0.05, 2), 2).ledger, tmp_path / "ledger.npz")
    with np.load(tmp_path / "ledger.npz") as file:
        assert not [key for key in file if key.startswith("region")]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"regions": 0}, "regions must be a whole number >= 1"),
        ({"regions": 6}, "regions=6 needs more clients than K=5"),
        ({"regions": [0, 1] * 3}, "needs more clients than K=5"),
        ({"regions": [0, 2]}, r"without a gap, got \[0, 2\]"),
        ({"regions": []}, "without a gap"),
        ({"regions": [0.0, 1.0]}, "without a gap"),
        ({"global_every": 0}, "global_every must be a whole number >= 1"),
    ],
)
def test_refused_options(arguments, said):
    with pytest.raises(ValueError, match=said):
        simulate(PROBLEM, hierarchical_fedavg(**arguments), 1)


class WithControl(NoCorrection):
    def control(self, x):
        return x


def test_what_needs_one_server_or_one_time_is_refused():
    strategy = hierarchical_fedavg(0.05, 2)
    with pytest.raises(ValueError, match=r"deadline.seconds=1.0 needs one clock for all clients"):
        simulate(PROBLEM, strategy, 1, deadline=Deadline(1.0))
    with pytest.raises(
        ValueError, match="needs one server that receives the updates of all clients"
    ):
        simulate(PROBLEM, replace(strategy, correction=WithControl()), 1)
    with pytest.raises(ValueError, match=r"clock.region_bandwidth_bytes positive, got 0.05 and 0"):
        RegionClock(region_bandwidth_bytes=0)
