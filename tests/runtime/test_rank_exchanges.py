"""The messages between ranks: their results, their bytes, and their overlap with local steps."""

import os
import signal
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

import fedlocal
import strategies as s
from fedlocal import Checkpointing, Deadline, Loop, SignFlip, Vmapped
from fedlocal.rounds.client import client
from fedlocal.rounds.clock.fitted import count_round_load, read_workload
from fedlocal.rounds.cohorts.streaming import train_groups
from fedlocal.rounds.ranks import transfers
from fedlocal.rounds.ranks.population import list_stored_clients
from fedlocal.runs import ranks as rank_start
from fedlocal.runs.ranks import RankTrainer
from fedlocal.slots import Timing
from fedlocal.slots.compress import QSGD, RandomK, ScaledSign, TopK, Triggered
from fedlocal.slots.mixing import FLTrust, Median, PrivateMean
from fedlocal.slots.period import Epochs
from tests.support.problems import ragged
from tests.support.ranks import on_ranks, run_tasks
from tests.support.runtime.rank_runs import (
    COCOD,
    DOUBLE,
    FEDAVG,
    OVERLAP,
    TESTED,
    FourBits,
    KeepsSnapshots,
    assert_same,
    count_payload_bytes,
    describe,
    normalized,
    simulate,
)
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.integration
OWN_STATISTICS = {"model": normalized, "buffers": "personal"}
RARELY = fedlocal.Evaluate(every=100)


# Three ranks share five clients.
CASES = {
    "double compression": {"strategy": DOUBLE, "model": normalized},
    "mean drift": {"strategy": s.vrl_sgd(0.1, 2, uplink=DOUBLE.uplink, downlink=DOUBLE.downlink)},
    "blocks": {"strategy": replace(DOUBLE, period=Epochs(1)), "large": True, "participation": 0.4},
    "shared noise": {"strategy": replace(s.qffl(0.1, 2), uplink=RandomK(0.2))},
    "trigger": {"strategy": s.squarm_sgd(0.1, 2, threshold=600), "evaluate": TESTED},
    "custom codes": {"strategy": replace(FEDAVG, uplink=FourBits())},
    "diverged": {"strategy": replace(s.fedavg(1e308, 3), uplink=QSGD())},
    "early sums": {"strategy": COCOD, **OWN_STATISTICS},
    "early sums of an idle rank": {"strategy": COCOD, "large": True, "clients": 2},
    "early packed": {"strategy": s.cocod_sgd(0.1, Epochs(1), uplink=QSGD()), "spill": "states"},
    "early stack": {"strategy": OVERLAP, **OWN_STATISTICS, "frozen": ["0"]},
    "stacked gradients": {"strategy": s.mime(0.1, 2), "mixing": Median(), "participation": 0.6},
}
SLOW_CASES = {
    "server trains": {"strategy": FEDAVG, "mixing": FLTrust(root=ragged.ragged_clients()[0])},
    "clipped": {"strategy": replace(FEDAVG, uplink=TopK(0.1))}
    | {"mixing": PrivateMean(clip=0.05, noise=0.1, expected=5)},
    "traced": {"strategy": OVERLAP, "inner": Vmapped(program="recorded")},
    "early trigger": {"strategy": s.cocod_sgd(0.1, 3, uplink=Triggered(TopK(0.2), 1.0, 0.5))}
    | {"personal": ["2"], "personal_steps": 1},
    "early gossip": {"strategy": replace(s.choco_sgd(0.1, 2), timing=Timing.OVERLAPPED)},
    "beer on clients": {"strategy": s.beer(0.01, on_clients=True)},
    "moniqua on clients": {"strategy": s.moniqua(0.01, on_clients=True)},
    "noloco on clients": {"strategy": s.noloco(0.01, 2, on_clients=True)},
    "early custom": {"strategy": s.cocod_sgd(0.1, 2, uplink=FourBits()), "inner": Loop()},
    "attack": {"strategy": DOUBLE, "attack": SignFlip(clients=[1])},
    "late": {"strategy": DOUBLE, "clock": fedlocal.Clock(law="exponential")}
    | {"deadline": Deadline(0.12, late="next_round")},
    "elastic": {"strategy": s.easgd(0.1, 2), "participation": 0.4, **OWN_STATISTICS},
}


def run_case(name, **changed):
    case = (CASES | SLOW_CASES)[name]
    if case.get("clients") == 2:
        changed["clients"] = ragged.ragged_clients()[:2]
    return describe(simulate(case, **changed))


def run_cases(names):
    """Return for each case its result, and the clients whose states this rank held at the end."""
    found = {}
    for name in names:
        watch = patch.object(
            RankTrainer, "conclude", autospec=True, side_effect=RankTrainer.conclude
        )
        with watch as conclude:
            result = run_case(name)
        found[name] = result, list_stored_clients(conclude.call_args.args[1].state.clients)
    return found


@pytest.mark.parametrize("cases", [CASES, pytest.param(SLOW_CASES, marks=pytest.mark.slow)])
def test_states_stay_and_the_numbers_are_those_of_the_loop(cases, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ranks = on_ranks(3, tmp_path, run_cases, [*cases])
    for name in cases:
        print(name)
        first, _ = ranks[0][name]
        assert_same(first, run_case(name, is_shared=False, inner=Loop()), 1e-11)
        for rank, found in enumerate(ranks):
            result, stored = found[name]
            assert_same(result, first)
            assert (stored % 3 == rank).all()


SMALL_MESSAGES = {
    "double_compression": s.double_compression(0.1, 1),
    "qsparse_local_sgd": s.qsparse_local_sgd(0.1, 1),
    "choco_sgd": s.choco_sgd(0.1, 1),
    "squarm_sgd": s.squarm_sgd(0.1, 1),
    "beer": s.beer(0.01, on_clients=True),
    "moniqua": s.moniqua(0.01, on_clients=True),
    "easgd": s.easgd(0.1, 1),
    "overlap_local_sgd": s.overlap_local_sgd(0.1, 1),
    "top-k": replace(FEDAVG, uplink=TopK(0.01)),
    "qsgd": replace(FEDAVG, uplink=QSGD()),
    "sign": replace(FEDAVG, uplink=ScaledSign()),
}


def count_written_bytes():
    """Return the bytes that this process has written, which the kernel also counts for sockets."""
    return int(Path("/proc/self/io").read_text().split()[3])


def train_wide_model(strategy, clients, rounds=3, **options):
    torch.manual_seed(0)
    data = [(torch.randn(4, 500), torch.randint(100, (4,))) for _ in range(clients)]
    options = {"evaluate": RARELY, "progress": False, "device": "cpu"} | options
    model = nn.Linear(500, 100)
    return fedlocal.simulate(model, data, strategy, rounds, runtime="distributed", **options)


def measure_second_round(strategy, clients):
    """Return the bytes that this rank writes in the second round, and the ledger's uplink."""
    marks = []
    result = train_wide_model(
        strategy, clients, on_round=lambda _: marks.append(count_written_bytes())
    )
    return marks[1] - marks[0], int(result.ledger.records[1].uplink_bytes.sum())


def measure_bytes():
    found = {name: measure_second_round(each, 2) for name, each in SMALL_MESSAGES.items()}
    found["many clients"] = measure_second_round(replace(FEDAVG, uplink=TopK(0.3)), 8)

    before = count_written_bytes()
    evaluated = train_wide_model(OVERLAP, 4, evaluate=fedlocal.Evaluate(every=1))
    found["whole run"] = count_written_bytes() - before, evaluated.summary()["exchanged_bytes"]

    often = {"checkpoint": Checkpointing(every=1)}
    train_wide_model(OVERLAP, 4, rounds=2, resume="cut", **often)
    runs = {
        "plain": train_wide_model(OVERLAP, 4),
        "checkpoints": train_wide_model(OVERLAP, 4, resume="whole", **often),
        "resumed": train_wide_model(OVERLAP, 4, resume="cut", **often),
    }
    return found | {name: run.summary()["exchanged_bytes"] for name, run in runs.items()}


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux")
def test_the_bytes_on_the_link(tmp_path):
    first, second = on_ranks(2, tmp_path, measure_bytes)

    def add_ranks(name):
        return first[name][0] + second[name][0], first[name][1]

    for name in SMALL_MESSAGES:
        written, ledger = add_ranks(name)
        assert 0.9 * ledger < written < ledger + 5000, name
    model = 4 * 501 * 100
    written, ledger = add_ranks("many clients")
    assert 2 * model < written < 2.05 * model < ledger
    written, stored = add_ranks("whole run")
    assert stored < written < 1.01 * stored
    # Three rounds of four messages, an evaluation of the mean, and two vectors for each result.
    assert first["plain"] == second["plain"] == pytest.approx((12 + 2 + 8) * model, rel=0.01)
    # Each checkpoint takes two vectors from each of rank 1's two clients.
    assert first["checkpoints"] - first["plain"] == pytest.approx(12 * model, rel=0.01)
    # The count continues, and includes rank 1's states and the server's six vectors at the resume.
    assert first["resumed"] > first["checkpoints"] + (4 + 6) * model


def compare_with_fitted_clock():
    """Return by method the bytes that this rank writes in a round, and a clock's count."""
    found = {}
    for name in NAMES:
        strategy = strategy_of(name)
        if strategy.adapters is not None or strategy.mixing.exchanges is not None:
            continue
        marks = []
        result = train_wide_model(
            strategy, 4, on_round=lambda _, marks=marks: marks.append(count_written_bytes())
        )
        if len(marks) == 3 and isinstance(result.workload["workload"], dict):
            workload = read_workload(result.workload)
            load = count_round_load(workload, result.ledger.records[1], "distributed", 2)
            found[name] = marks[1] - marks[0], load.early_bytes + load.late_bytes
    return found


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux")
def test_a_fitted_clock_prices_the_bytes_of_every_method(tmp_path):
    first, second = on_ranks(2, tmp_path, compare_with_fitted_clock)
    written = {name: first[name][0] + second[name][0] for name in first}
    assert len(written) > 70
    assert written == pytest.approx({name: priced for name, (_, priced) in first.items()}, abs=8000)


def list_events(case):
    """Return the second round's events, in which transfers of a few numbers do not count.

    They are e for an encoding, s for a local step, and ( and ) for the start and end of a transfer.
    """
    events = []
    in_flight = {}

    def record(owner, name, letter):
        function = getattr(owner, name)
        return patch.object(owner, name, lambda *given: events.append(letter) or function(*given))

    def record_start(name):
        function = getattr(dist, name)

        def start(payload, *given):
            transfer = function(payload, *given)
            first = transfer[0] if isinstance(transfer, list) else transfer
            in_flight[first] = count_payload_bytes(payload) > 1000
            events.append("(" * in_flight[first])
            return transfer

        return start

    def wait(started, *timeout, function=transfers._wait_for_transfers):
        function(started, *timeout)
        events.append(")" * in_flight.pop(started[0]))

    def end_round(row):
        assert not in_flight
        events.append(" ")

    def create_model():
        torch.manual_seed(0)
        return nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 300))

    starts = {name: record_start(name) for name in ("all_reduce", "batch_isend_irecv")}
    with (
        record(client, "_encode_update", "e"),
        record(client.Client, "step", "s"),
        patch.multiple(dist, **starts),
        patch.object(transfers, "_wait_for_transfers", wait),
    ):
        clients = [ragged.ragged_clients()[0]] * 6
        case = case | {"model": create_model, "buffers": "personal", "clients": clients}
        simulate(case, evaluate=RARELY, on_round=end_round)
    return "".join(events).split(" ")[1]


ORDERS = [
    ({"strategy": COCOD}, "e(ss)"),
    ({"strategy": OVERLAP}, "e(ss)"),
    ({"strategy": s.cocod_sgd(0.1, 2, uplink=TopK(0.1))}, "e(ss)"),
    ({"strategy": replace(COCOD, timing=Timing.BARRIER)}, "sse()"),
    ({"strategy": s.easgd(0.1, 2, timing="overlapped")}, "sse()"),
]


def observe_orders():
    with patch.object(rank_start.log, "warning") as warn:
        orders = [list_events(case) for case, _ in ORDERS]
        simulate({"strategy": DOUBLE}, rounds=1, callbacks=[KeepsSnapshots()] * dist.get_rank())
    return orders, [call.args[1] for call in warn.call_args_list]


def test_a_message_is_encoded_once_and_travels_during_the_steps(tmp_path):
    ranks = on_ranks(3, tmp_path, observe_orders)
    for orders, _ in ranks:
        assert orders == [expected for _, expected in ORDERS]
    of_easgd, of_callback = ranks[0][1]
    assert "only on the simulated clock: overlap (mixing=ElasticAveraging" in of_easgd
    assert "states travel in every round, for the callback KeepsSnapshots" in of_callback
    assert ranks[1][1] == []


def send_signal_during_steps(number):
    """Return a context in which rank 1 gets a signal while the second round's messages travel."""

    def train(cohort, *given):
        if cohort.plan.round_index == 1 and dist.get_rank() == 1:
            os.kill(os.getpid(), number)
        return train_groups(cohort, *given)

    return patch("fedlocal.rounds.ranks.training.train_groups", train)


def interrupt_and_kill():
    case = CASES["early packed"]
    with send_signal_during_steps(signal.SIGINT):
        assert len(simulate(case, resume="cut").history) == 2
    whole = describe(simulate(case))
    assert_same(describe(simulate(case, resume="cut")), whole)

    def interrupt_between_rounds(row):
        if row["round"] == 1 and dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGINT)

    assert len(simulate(case, resume="late", on_round=interrupt_between_rounds).history) == 2
    rows = []
    assert_same(describe(simulate(case, resume="late", on_round=rows.append)), whole)
    assert len(rows) == 1
    with send_signal_during_steps(signal.SIGKILL):
        simulate({"strategy": COCOD})


def test_signals_while_messages_travel(tmp_path):
    first, second = run_tasks(2, tmp_path, interrupt_and_kill)
    assert (first.code, second.code) == (1, -signal.SIGKILL), first.output
    assert "rank 0 has lost another process" in first.output
