"""A fitted clock prices what travels on ranks and at sites, and refuses what it has not seen."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal.flower.protocol.records import map_clients_to_partitions
from fedlocal.rounds.clock.fitted import _map_clients_to_sites, count_round_load, read_workload
from fedlocal.slots.compress import QSGD, TopK
from tests.support.fitted_clocks import write_clock_for
from tests.support.ranks import on_ranks

pytestmark = pytest.mark.extended

# Bytes of the model, and of a tenth of its 10,000 values with indices of 14 bits.
DENSE = 40_000
SPARSE = 1000 * (32 + 14) / 8
LOCAL = strategies.local_sgd(0.01, 2)
COCOD = strategies.cocod_sgd(0.01, 2)
MOMENTUM = strategies.local_sgd(0.01, 2, momentum=0.5, buffers="average")
GOSSIP = strategies.d_pasgd(0.01, 2)
DOUBLE = strategies.double_compression(0.01, 2, uplink=TopK(0.1), downlink=TopK(0.1))


def simulate(strategy=LOCAL, count=4, classes=100, rounds=2, batch_size=4, **options):
    torch.manual_seed(0)
    clients = [(torch.randn(8, 99), torch.arange(8)) for _ in range(count)]
    options = {"runtime": "loop", "device": "cpu", "progress": False} | options
    model = nn.Linear(99, classes)
    return fedlocal.simulate(model, clients, strategy, rounds, batch_size, **options)


def time_round(clock, strategy, **options):
    first, second = simulate(strategy, clock=clock, **options).history
    return second["sim_seconds"] - first["sim_seconds"]


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("fitted") / "clock.json"
    return write_clock_for(simulate().sim, path, clients=4, seconds_per_encoding={"TopK": 0})


@pytest.mark.parametrize(
    ("runtime", "strategy", "count", "nbytes"),
    [
        ("distributed", LOCAL, 4, 2 * 2 * DENSE),
        ("distributed", MOMENTUM, 4, 2 * 2 * 2 * DENSE),
        ("distributed", DOUBLE, 4, 2 * 4 * SPARSE),
        ("distributed", DOUBLE, 15, 2 * 2 * DENSE),
        ("distributed", GOSSIP, 4, 2 * 4 * DENSE),
        ("deployed", LOCAL, 4, (4 + 3) * DENSE),
        ("deployed", DOUBLE, 4, (4 + 3) * SPARSE),
        ("deployed", GOSSIP, 4, (4 + 4) * DENSE),
    ],
)
def test_the_bytes_of_three_processes(file, runtime, strategy, count, nbytes):
    clock = replace(fedlocal.read_clock(file, bandwidth_bytes=1), runtime=runtime, processes=3)
    # Messages to and from a server have headers.
    headers = 8 * 64 * (runtime == "deployed")
    assert nbytes <= time_round(clock, strategy, count=count) <= nbytes + headers


@pytest.mark.parametrize(
    ("runtime", "strategy", "step", "seconds"),
    [
        ("distributed", LOCAL, 1, 0.5 + 4 + 2),
        ("distributed", COCOD, 1, 0.5 + 4),
        ("distributed", COCOD, 0.1, 0.5 + 2),
        ("distributed", DOUBLE, 1, 0.5 + 4 + 3 * 10 + 4 * SPARSE / DENSE),
        ("deployed", COCOD, 1, 0.5 + 4 + 6),
    ],
)
def test_the_busiest_process_counts_and_only_ranks_overlap(file, runtime, strategy, step, seconds):
    terms = {"seconds_per_round": 0.5, "seconds_per_encoding": {"TopK": 10}}
    clock = replace(
        fedlocal.read_clock(file, DENSE), runtime=runtime, seconds_per_step=step, **terms
    )
    assert time_round(clock, strategy) == pytest.approx(seconds, abs=0.01)


def test_clients_are_at_the_sites_of_a_deployment():
    for count, sites in [(5, 2), (7, 3), (4, 4), (2, 3)]:
        assert np.array_equal(
            _map_clients_to_sites(np.arange(count), count, sites),
            map_clients_to_partitions(count, sites),
        )


def count_round_bytes():
    """Return the predicted and the exchanged bytes of a third round, for several methods."""
    options = {"runtime": "distributed", "evaluate": fedlocal.Evaluate(every=9)}
    pairs = []
    for strategy in (LOCAL, COCOD, MOMENTUM, GOSSIP, DOUBLE):
        before = simulate(strategy, **options).summary()["exchanged_bytes"]
        result = simulate(strategy, rounds=3, **options)
        summary = json.loads((result.save("run") / "summary.json").read_text())
        load = count_round_load(read_workload(summary), result.ledger.records[-1], "distributed", 3)
        pairs.append((load.early_bytes + load.late_bytes, summary["exchanged_bytes"] - before))
    return pairs


@pytest.mark.integration
def test_the_priced_bytes_are_those_that_ranks_exchange(tmp_path):
    for priced, exchanged in on_ranks(3, tmp_path, count_round_bytes)[0]:
        # Losses, norms and checks of agreement belong to the fixed cost.
        assert priced <= exchanged <= priced + 2000


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"classes": 50}, "another model: 10000 trained float32 .* not 5000"),
        ({"batch_size": 8}, "another batch_size: 4, not 8"),
        ({"strategy": replace(LOCAL, uplink=QSGD(4))}, "QSGD; add a short distributed run"),
        ({"strategy": strategies.fedasync(0.01, 2)}, "cannot time asynchronous runs"),
        ({"deadline": fedlocal.Deadline(5.0)}, "cannot time rounds with a deadline"),
        ({"strategy": fedlocal.Method()}, "cannot time a fedlocal.Method"),
    ],
)
def test_a_run_that_the_fit_does_not_cover_is_refused(file, options, message):
    with pytest.raises(ValueError, match=message):
        simulate(clock=fedlocal.read_clock(file), **options)


def test_other_local_steps_warn(file, caplog):
    simulate(clock=fedlocal.read_clock(file))
    assert "assumes" not in caplog.text
    simulate(MOMENTUM, clock=fedlocal.read_clock(file))
    assert "assumes the same time for those of Momentum with K=4" in caplog.text


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"seconds_per_step": "0,1"}, "seconds_per_step is '0,1'"),
        ({"seconds_per_round": -1}, "seconds_per_round must be"),
        ({"seconds_per_encoding": {"TopK": None}}, "TopK must be"),
        ({"bandwidth_bytes": 0}, "must be positive"),
        ({"processes": True}, "processes is True"),
        ({"runtime": "loop"}, "must be distributed or deployed"),
        ({"bandwidth": 5}, "bandwidth is unknown"),
        ({"format": "6"}, "format is '6'"),
        ({"format": 99}, "format 99"),
    ],
)
def test_a_wrong_file_is_refused(file, tmp_path, changes, message):
    path = tmp_path / "edited.json"
    path.write_text(json.dumps(json.loads(file.read_text()) | changes))
    with pytest.raises(ValueError, match=f"edited.json.*{message}"):
        fedlocal.read_clock(path)
