"""Who is there: chains, days and traces, and what a round does with it."""

import json
import pickle
from dataclasses import dataclass, replace
from datetime import date

import numpy as np
import pytest
import torch

from fedlocal import Availability, Clock, Day, Deadline, Loop, Markov, Vmapped, read_availability
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from fedlocal.runs.record.description import compute_run_identity
from fedlocal.runs.trainers import run_to_completion
from fedlocal.slots.sampling import Oort, PowerOfChoice, RoundRobin, Sampling, UniformSampling
from strategies import async_local_sgd, local_sgd, scaffold, vrl_sgd
from tests.support.flower.rig import Rig
from tests.support.manual_examples import LEARNING
from tests.support.problems import ragged
from tests.support.problems.least_squares import least_squares, simulate
from tests.support.runs import largest_difference

PROBLEM = least_squares((6, 9, 4, 11, 7, 8, 5, 6))
METHOD = local_sgd(0.05, 2)
# A round takes a second.
CLOCK = Clock(seconds_per_step=0.5, latency_seconds=0, bandwidth_bytes=np.inf)
EVERYONE = np.arange(8)


def cohorts(result):
    return [one.clients.tolist() for one in result.ledger.records]


def written(folder, text, encoding="utf-8"):
    path = folder / "trace.csv"
    path.write_text(text, encoding=encoding)
    return str(path)


@dataclass(frozen=True)
class Odd(Availability):
    """Clients 1, 3, 5 and 7."""

    def available(self, state, clients, seed, round_index, seconds):
        return clients[clients % 2 == 1]


@pytest.mark.extended
def test_clients_that_never_leave_are_as_without_the_option(tmp_path):
    path = written(tmp_path, "client,start,end\n" + "".join(f"{k},0,1e9\n" for k in EVERYONE))
    plain = simulate(PROBLEM, METHOD, 6, participation=0.4)
    for one in (Markov(leave=0.0), read_availability(path)):
        result = simulate(PROBLEM, METHOD, 6, participation=0.4, availability=one)
        assert torch.equal(result.params, plain.params)
        assert [row.pop("available") for row in result.history] == [8] * 6
        for ours, usual in zip(result.history, plain.history, strict=True):
            assert ours | {"wall_seconds": 0} == usual | {"wall_seconds": 0}


def test_a_chain_has_its_share_and_its_stays():
    chain = Markov(arrive=0.05, leave=0.2)
    states = [chain.init(500, 3)]
    for t in range(1, 1000):
        states.append(chain.advance(states[-1], 3, t))
    on = np.array(states)
    assert on.mean() == pytest.approx(0.2, abs=0.01)
    # From the first round on.
    assert on[0].mean() == pytest.approx(0.2, abs=0.05)
    assert on[:-1][~on[1:]].sum() / on[:-1].sum() == pytest.approx(0.2, abs=0.01)
    assert np.corrcoef(on[:, 0], on[:, 1])[0, 1] == pytest.approx(0, abs=0.15)


def test_a_day():
    day, who = Day(day_seconds=24.0, spread=0.0), np.arange(20000)
    for hour, share in ((0, 0.5), (6, 0.9), (12, 0.5), (18, 0.1), (30, 0.9)):
        assert day.probabilities(who, 0, hour) == pytest.approx(share)
        assert len(day.available((), who, 0, hour, hour)) / 20000 == pytest.approx(share, abs=0.02)
    zones = replace(day, zones=4).probabilities(who, 0, 0.0)
    values, counts = np.unique(zones.round(6), return_counts=True)
    assert values.tolist() == [0.1, 0.5, 0.9]
    assert counts / 20000 == pytest.approx([0.25, 0.5, 0.25], abs=0.02)
    often = replace(day, spread=0.5).probabilities(who, 0, 0.0) / 0.5
    assert often.max() == pytest.approx(1)
    assert np.log(often).std() == pytest.approx(0.5, abs=0.02)


@pytest.mark.extended
def test_the_sampling_chooses_among_those_who_are_there():
    def chosen(sampling, participation=0.25):
        options = {"sampling": sampling, "participation": participation, "availability": Odd()}
        return cohorts(simulate(PROBLEM, METHOD, 4, **options))

    for sampling in (UniformSampling(), PowerOfChoice(losses="last"), Oort()):
        met = chosen(sampling)
        assert all(len(one) == 2 and {*one} <= {1, 3, 5, 7} for one in met)
        assert len({*map(tuple, met)}) > 1
        # Fewer than wanted: all of them.
        assert chosen(sampling, 0.8) == [[1, 3, 5, 7]] * 4
    assert chosen(RoundRobin()) == [[1, 3], [3, 5], [5, 7], [1, 7]]


@dataclass(frozen=True)
class First(Sampling):
    """A sampling that knows nothing of availability."""

    def cohort(self, num_clients, participation, seed, round_index):
        return np.arange(4)


class Last(UniformSampling):
    """One that selects by a state, and inherits a choice that does not."""

    def select(self, state, num_clients, participation, seed, round_index):
        return np.arange(num_clients)[-3:]


def test_samplings_of_users_that_define_a_cohort():
    exec(LEARNING, learning := {"__name__": __name__})
    options = {"participation": 0.5, "availability": Odd()}
    assert cohorts(simulate(PROBLEM, METHOD, 2, sampling=First(), **options)) == [[1, 3]] * 2
    assert cohorts(simulate(PROBLEM, METHOD, 2, sampling=Last(), **options)) == [[5, 7]] * 2
    options["participation"] = 0.25
    learns = simulate(PROBLEM, METHOD, 2, sampling=learning["HighestLoss"](), **options)
    assert cohorts(learns) == [[1, 3], [5, 7]]


@pytest.mark.extended
@pytest.mark.parametrize("availability", [Markov(0.4, 0.4), Day(day_seconds=1.0)], ids=str)
def test_the_same_in_every_runtime_on_nodes_and_after_a_resume(availability, tmp_path):
    def simulation(runtime=None):
        sim = ragged.simulation(scaffold(0.1, 2), runtime, 8, participation=0.6)
        return ragged.with_options(sim, availability=availability)

    sim = simulation(Vmapped())
    whole = run_to_completion(sim, initial_progress(sim))
    assert len({row["available"] for row in whole.history}) > 1
    loop = run_to_completion(simulation(Loop()), initial_progress(sim)).state
    assert largest_difference(loop, whole.state) < 1e-12
    half = replace(sim, rounds=4)
    save_checkpoint(
        tmp_path,
        Checkpoint(compute_run_identity(sim), run_to_completion(half, initial_progress(half))),
    )
    again = run_to_completion(sim, load_checkpoint(tmp_path, torch.device("cpu")).progress)
    assert largest_difference(again.state, whole.state) == 0
    _, remote, _ = Rig(simulation(), 2).run()
    assert remote.downlink_bytes == whole.state.downlink_bytes
    assert float((remote.server.anchor - loop.server.anchor).abs().max()) == 0


def test_a_trace_by_hand(tmp_path):
    path = written(tmp_path, "client,start,end\n3,0,2\n0,1,2\n0,5.5,7\n")
    options = {"clock": CLOCK, "availability": read_availability(path)}
    result = simulate(PROBLEM, METHOD, 6, **options)
    # The third round waits for client 0, which stays for one and a half.
    assert cohorts(result) == [[3], [0, 3], [], [0], [0]]
    assert [row["sim_seconds"] for row in result.history] == [1, 2, 5.5, 6.5, 7.5]
    assert [row["answered"] for row in result.history] == [1, 2, 0, 1, 1]
    assert result.divergence == (
        f"{path} ends at second 7, and no client is available after that;"
        " availability.repeat_seconds=7 repeats it"
    )
    assert result.history[-1]["train_loss"] is not None
    repeated = simulate(
        PROBLEM, METHOD, 6, **options | {"availability": read_availability(path, 7.5)}
    )
    assert cohorts(repeated) == [[3], [0, 3], [], [0], [0], [3]]
    # A round without clients lasts no shorter where there is a deadline.
    late = simulate(PROBLEM, METHOD, 3, deadline=Deadline(2.0), **options)
    assert late.history[-1]["sim_seconds"] == 5.5


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("client,start,end\n0,0,1.5\n1,1,3\n", "utf-8-sig"),
        ("Client;End;Start\r\n0;1,5;0\r\n1;3,0;1\r\n", "utf-16"),
        ("0\t0\t1.5\n1\t1\t3\n", "utf-8"),
        ("client,model,start,end\nTelefon Süd,a,0,1.5\nTelefon Nord,b,1,3\n", "utf-8"),
    ],
)
def test_tables_as_people_save_them(text, encoding, tmp_path):
    trace = read_availability(written(tmp_path, text, encoding))
    there = [trace.available((), np.arange(2), 0, 0, t).tolist() for t in (0.0, 1.0, 1.5, 3.0)]
    assert there == [[0], [0, 1], [1], []]


def test_the_form_of_fedscale(tmp_path, caplog):
    stored = {
        101: {"active": [0, 20], "inactive": [10, 30], "finish_time": 40, "model": "a"},
        205: {"active": [5, 35], "inactive": [2, 15], "finish_time": 40},
        309: {"active": [], "inactive": [], "finish_time": 40},
    }
    (tmp_path / "pickled").write_bytes(pickle.dumps(stored))
    (tmp_path / "trace.json").write_text(json.dumps(stored))
    for name in ("pickled", "trace.json"):
        trace = read_availability(str(tmp_path / name))
        at = {t: trace.available((), np.arange(4), 0, 0, t).tolist() for t in (1, 3, 7, 21, 41)}
        assert at == {1: [0, 1, 3], 3: [0, 3], 7: [0, 1, 3], 21: [0, 3], 41: [0, 1, 3]}
        assert trace.end(4, 1e9) == "" and trace.wait(4, 32) == pytest.approx(3)
    simulate(PROBLEM, METHOD, 1, availability=trace)
    assert (
        "has 3 clients and the run has 8; the traces are assigned to the clients cyclically"
        in caplog.text
    )


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("user,from,to\n0,5,3\n", "there is no column client or start or end"),
        ("client,start,end\n0,2024-01-01,2024-01-02\n", "'2024-01-01'; it must have seconds"),
        ("client,start,end\na,2024-01-01,2024-01-02\nb,0,20\n", "'2024-01-01'"),
        ("client;start;end\na;01.03.2026 00:00;01.03.2026 06:00\nb;0;20\n", "'01.03.2026 00:00'"),
        ("client,start,end\n0,5,3\n", "from second 5 to 3; each start must be"),
        ("client,start,end\n0,5,\n1,1,2\n", "a row has no client, start or end"),
        ("client,start,end\n-1,1,3\n", "names client -1, but client ids start at 0"),
        ('{"a": [1]}', "it needs for each client the lists active and inactive"),
        ('{"a": {"active": [], "inactive": [], "finish_time": 5}}', "no client is ever available"),
        ('{"a": {"active": [1], "inactive": [9], "finish_time": 5}}', "must be 9 or more"),
    ],
)
def test_bad_traces(text, reason, tmp_path):
    with pytest.raises(ValueError, match=reason) as caught:
        read_availability(written(tmp_path, text))
    assert "\n" not in str(caught.value)


def test_other_bad_traces(tmp_path):
    (tmp_path / "code").write_bytes(pickle.dumps({1: date(2024, 1, 1)}))
    with pytest.raises(ValueError, match=r"it holds a datetime.date\); only dictionaries, lists"):
        read_availability(str(tmp_path / "code"))
    with pytest.raises(FileNotFoundError, match="no file nowhere"):
        read_availability("nowhere")
    trace = read_availability(written(tmp_path, "client,start,end\n9,0,1\n"))
    with pytest.raises(ValueError, match="names client 9, and the clients are 0 to 7"):
        simulate(PROBLEM, METHOD, 1, availability=trace)
    with pytest.raises(ValueError, match="repeat_seconds must be 1 or more"):
        read_availability(str(tmp_path / "trace.csv"), 0.5)


@pytest.mark.parametrize("method", [vrl_sgd(0.05, 2), async_local_sgd(0.05, 2)], ids=["vrl", "as"])
def test_methods_that_need_every_client(method):
    with pytest.raises(ValueError, match=r"availability=Markov\(.*use\s+availability=null"):
        simulate(PROBLEM, method, 1, availability=Markov())


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: Markov(arrive=0), "no client comes back"),
        (lambda: Markov(leave=2), r"availability.leave must be in \[0, 1\], got 2"),
        (lambda: Day(zones=0), "whole number >= 1"),
        (lambda: Day(day_seconds=0), "must be positive"),
        (lambda: Markov(wait_seconds=0), "wait_seconds must be positive"),
    ],
)
def test_settings_that_make_no_sense(make, reason):
    with pytest.raises(ValueError, match=reason):
        make()
