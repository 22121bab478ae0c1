"""`simulate` on several ranks: the numbers of one process, the traffic, the states and resumes."""

import os
import signal
from dataclasses import dataclass, replace
from pathlib import Path
from shutil import copytree
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

import fedlocal
import strategies as s
from fedlocal import Checkpointing, Deadline, Distributed, DropOut, Extension, Goal, Guard, Loop
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.population import PartialTable, ReceivedStateStore, list_stored_clients
from fedlocal.runs import ranks
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.runs.ranks import RankTrainer
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.slots.compress import QSGD, ErrorFeedback, TopK
from fedlocal.slots.mixing import MeanOfNoisyChanges, Median, PrivateMean
from fedlocal.slots.period import Epochs
from fedlocal.slots.sampling import Oort, PowerOfChoice
from fedlocal.utils.run_warnings import record_warning
from fedlocal.vectors.trees import leaves
from tests.support import fake_cuda
from tests.support.data.streamed_sets import Noisy
from tests.support.problems import ragged
from tests.support.ranks import on_ranks
from tests.support.runtime.rank_runs import (
    FEDAVG,
    TESTED,
    KeepsSnapshots,
    assert_same,
    count_payload_bytes,
    describe,
    normalized,
    simulate,
)
from tests.support.strategies_in_conf import NAMES, strategy_of
from tests.support.usercode import plain
from tests.support.usercode.writers import Writer, make_clients

pytestmark = pytest.mark.integration
CPU = torch.device("cpu")
SCAFFOLD = s.scaffold(0.1, 2)
FEEDBACK = replace(FEDAVG, uplink=ErrorFeedback(TopK(0.5)), downlink=QSGD())


@dataclass(frozen=True)
class ReadsAll(Extension):
    def columns(self, sim):
        return {"total": None}

    def measure(self, sim, now, due):
        states = now.before.clients.everyone().correction, now.received.uploads.message.values
        return {"total": float(sum(t.sum() for t in leaves(states)))}


def with_long_update():
    clients = ragged.ragged_clients()
    clients[1][0].mul_(1e4)
    return {"clients": clients, "model": lambda: torch.manual_seed(0) and nn.Linear(5, 3)}


# Arguments of `simulate`; `large` takes the path of large cohorts. Three ranks share five clients.
SUMMED = {
    "large states": {"strategy": SCAFFOLD, "large": True},
    "idle ranks": {"strategy": SCAFFOLD, "participation": 0.4, "faults": DropOut(0.4), "rounds": 6},
    "feedback": {"strategy": FEEDBACK, "participation": 0.8, "inner": Loop()},
    "batch order": {"strategy": SCAFFOLD, "participation": 0.6, "batch_order": "epoch"},
    "gradients first": {"strategy": s.mime(0.1, 2), "participation": 0.4},
    "reported weights": {"strategy": s.qffl(0.1, 2), "sampling": PowerOfChoice()}
    | {"participation": 0.4},
    "buffers": {"strategy": replace(s.fednova(0.1), period=Epochs(2)), "model": normalized}
    | {"sampling": Oort(), "participation": 0.8},
    "personal": {"strategy": FEDAVG, "personal": ["2"], "participation": 0.6}
    | {"evaluate": replace(TESTED, fine_tune_steps=1), "goal": Goal("local_loss", 1e9)},
    "best ditto": {"strategy": s.ditto(0.1, 2), "evaluate": TESTED, "large": True}
    | {"checkpoint": Checkpointing(every=1, best="test_loss", mode="max")},
    "clusters": {"strategy": s.ifca(0.1, 2, 2, spread=0.5), "evaluate": TESTED},
    "time budget": {"strategy": FEDAVG, "evaluate": TESTED, "goal": Goal("sim_seconds", 0.2)},
    "own models": {"strategy": strategy_of("streaming_diloco"), "spill": "states"},
    "noise": {"strategy": FEDAVG, "mixing": PrivateMean(clip=0.05, noise=0.1, expected=5)},
    "too few": {"strategy": SCAFFOLD, "faults": DropOut(0.3)}
    | {"mixing": MeanOfNoisyChanges(clip=0.05, noise=0.1, least=4)},
    "guard stops": {"strategy": SCAFFOLD, "guard": Guard(factor=50), **with_long_update()},
}
GATHERED = {
    "median": {"strategy": SCAFFOLD, "mixing": Median(), "participation": 0.6},
    "guard skips": {"strategy": SCAFFOLD, "guard": Guard("skip", 50), **with_long_update()},
    "extension": {"strategy": SCAFFOLD, "extensions": [ReadsAll()]},
}
# Gathered updates have the bits of one process, if each rank batches several clients.
EXACT = [{"strategy": s.async_local_sgd(0.1, 2)}, {"strategy": s.easgd(0.1, 2)}]
CASES = SUMMED | GATHERED
MORE = {name: {"strategy": strategy_of(name), "evaluate": TESTED} for name in NAMES} | {
    "client privacy": {"strategy": SCAFFOLD, "participation": 0.6}
    | {"privacy": fedlocal.ClientPrivacy(noise=0.1, clip="adaptive", seed=0)},
    "noise on clients": {"strategy": FEDAVG}
    | {"privacy": fedlocal.ClientPrivacy(noise=0.1, place="clients", seed=0)},
    "example privacy": {
        "strategy": SCAFFOLD,
        "privacy": fedlocal.ExamplePrivacy(noise=1.0, seed=0),
    },
    "regions": {"strategy": strategy_of("hierarchical_fedavg"), "large": True},
    "deadline": {"strategy": SCAFFOLD, "clock": fedlocal.Clock(law="exponential")}
    | {"deadline": Deadline(0.02)},
    "diagnostics": {"strategy": SCAFFOLD, "diagnostics": True},
    "personal buffers": {"strategy": FEDAVG, "model": normalized, "buffers": "personal"},
    "streamed": {"strategy": replace(SCAFFOLD, period=Epochs(1)), "stream": True}
    | {"clients": [Noisy(*pair, noise=0.3) for pair in ragged.ragged_clients()]},
}


def run_cases(names):
    """Return for each case its result, and whether the ranks have added up any sum."""
    described = {}
    for name in names:
        with patch.object(
            Ranks, "all_reduce_sum", autospec=True, side_effect=Ranks.all_reduce_sum
        ) as add_up:
            described[name] = describe(simulate((CASES | MORE)[name])), add_up.called
    return described


@pytest.fixture(scope="module")
def on_three_ranks(tmp_path_factory):
    return on_ranks(3, tmp_path_factory.mktemp("ranks"), run_cases, [*CASES])


def test_the_numbers_are_those_of_one_process(on_three_ranks, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first, *others = on_three_ranks
    for name, case in CASES.items():
        print(name)
        assert first[name][1] == (name in SUMMED)
        assert_same(first[name][0], describe(simulate(case, is_shared=False)), 1e-11)
        for other in others:
            assert_same(other[name][0], first[name][0])


def run_with_secret_key():
    case = {"strategy": FEDAVG, "participation": 0.6, "privacy": fedlocal.ClientPrivacy(noise=0.1)}
    return [simulate(case).params for _ in range(2)]


def test_rank_0_shares_a_new_secret_key_for_each_run(tmp_path):
    (first, second), other_rank = on_ranks(2, tmp_path, run_with_secret_key)
    assert [first.tolist(), second.tolist()] == [one.tolist() for one in other_rank]
    assert first.tolist() != second.tolist()


def resume_cases(names):
    """Return for each case an uninterrupted run, and one that a signal to one rank interrupts."""

    def interrupt(trainer, *given, step=RankTrainer.step):
        if dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGINT)
        return step(trainer, *given)

    described = {}
    for name in names:
        case = (CASES | MORE)[name]
        with patch.object(RankTrainer, "step", interrupt):
            cut = simulate(case, resume=name)
        assert len(cut.history) == 1 and cut.client_states is not None
        if dist.get_rank() == 0:
            copytree(name, f"cut/{name}")
        described[name] = describe(simulate(case)), describe(simulate(case, resume=name))
    return described


def finish_cases(names):
    return {name: describe(simulate((CASES | MORE)[name], resume=f"cut/{name}")) for name in names}


def check_resumes(names, home):
    first, second = on_ranks(2, home, resume_cases, names)
    assert {path.name for path in (home / "host1").iterdir()} <= {"states"}
    alone = copytree(home / "host0/cut", home / "alone")
    three = on_ranks(3, home, finish_cases, names)[2]
    for name in names:
        print(name)
        whole, resumed = first[name]
        assert_same(resumed, whole)
        assert_same(second[name][1], whole)
        assert_same(three[name], whole, 1e-10)
        one = simulate((CASES | MORE)[name], is_shared=False, resume=alone / name)
        assert_same(describe(one), whole, 1e-10)


def test_a_resume_needs_only_the_folder_of_rank_0(tmp_path):
    check_resumes(["idle ranks", "best ditto"], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(8))
def test_every_method_and_more_options(part, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = [name for name in CASES | MORE if name != "guard stops"][part::8]
    first, *_ = on_ranks(3, tmp_path / "whole", run_cases, names)
    for name in names:
        print(name)
        expected = describe(simulate((CASES | MORE)[name], is_shared=False))
        assert_same(first[name][0], expected, 1e-10)
    check_resumes(names, tmp_path)


def run_on_gpus(names):
    """Return for each case its resumed run on an emulated GPU, and its whole run on the CPU."""
    described = {}
    with fake_cuda.present():
        for name in names:
            case = CASES[name] | {"checkpoint": Checkpointing(every=1)}
            simulate(case, device="gpu", resume=name, rounds=1)
            resumed = simulate(case, device="gpu", resume=name)
            described[name] = describe(resumed), describe(simulate(case))
    return described


@pytest.mark.slow
def test_on_emulated_gpus(tmp_path):
    names = ["large states", "idle ranks", "gradients first", "clusters", "own models", "median"]
    for described in on_ranks(2, tmp_path, run_on_gpus, names):
        for name in names:
            # The shorter run has also evaluated its only round.
            (found, _), (expected, _) = (each[0] for each in described[name])
            torch.testing.assert_close(found, expected, rtol=0, atol=1e-11)


def count_sent(strategy):
    """Return the copies of the model that a round gives to the exchanges, and the stored ids."""
    sent, totals, stored = [], [], []
    conclude = RankTrainer.conclude

    def counted(name):
        exchange = getattr(dist, name)

        def count_and_exchange(payload, *arguments, **options):
            sent.append(count_payload_bytes(payload))
            return exchange(payload, *arguments, **options)

        return count_and_exchange

    def noted(trainer, progress):
        stored.extend(list_stored_clients(progress.state.clients).tolist())
        return conclude(trainer, progress)

    clients = [(torch.ones(2 + k % 3, 5), torch.zeros(2 + k % 3).long()) for k in range(100)]
    case = {"model": lambda: torch.manual_seed(0) and nn.Linear(5, 2000), "clients": clients}
    names = "all_reduce", "broadcast", "send", "batch_isend_irecv"
    with (
        patch.multiple(dist, **{name: counted(name) for name in names}),
        patch.object(RankTrainer, "conclude", noted),
    ):
        result = simulate(
            case, strategy=strategy, rounds=2, on_round=lambda _: totals.append(sum(sent))
        )
    return (totals[1] - totals[0]) / result.params.nbytes, stored


def observe_two_ranks():
    seen = {"scaffold": count_sent(s.scaffold(0.1, 1))}
    seen["gathered"] = [simulate(case).params for case in EXACT]
    # Only rank 1 has a callback, and it reads its snapshots when the other rank has finished.
    keeper = KeepsSnapshots()
    kept = simulate(CASES["large states"], callbacks=[keeper] * dist.get_rank())
    seen["callback"] = describe(kept), describe(simulate(CASES["large states"]))
    seen["snapshots"] = [describe(run.result) for run in keeper.kept]
    for name, counts in (("equal threads", (2, 2)), ("unequal threads", (1, 2))):
        torch.set_num_threads(counts[dist.get_rank()])
        simulate({"strategy": FEDAVG}, rounds=1, resume=name)
        torch.set_num_threads(3)
        note = lambda row, name=name: seen.update({name: torch.get_num_threads()})  # noqa: E731
        simulate({"strategy": FEDAVG}, rounds=2, resume=name, on_round=note)
        assert torch.get_num_threads() == 3
    with pytest.raises(ValueError, match="holds the checkpoint of another run") as refusal:
        simulate({"strategy": SCAFFOLD}, resume="equal threads")
    return seen | {"refusal": str(refusal.value)}


def test_two_ranks(tmp_path):
    first, second = on_ranks(2, tmp_path, observe_two_ranks)
    for rank, seen in enumerate((first, second)):
        copies, stored = seen["scaffold"]
        # The server derives its control variate from the one sum of the changes.
        assert 1 <= copies < 1.1 and stored == [*range(rank, 100, 2)]
        assert_same(*seen["callback"])
        assert (seen["equal threads"], seen["unequal threads"]) == (2, 1 + rank)
    alone = [simulate(case, is_shared=False).params for case in EXACT]
    torch.testing.assert_close(first["gathered"], alone, rtol=0, atol=0)
    assert second["refusal"] == f"rank 0 cannot start the run: {first['refusal']}"
    keeper = KeepsSnapshots()
    simulate(CASES["large states"], is_shared=False, callbacks=[keeper])
    for found, run in zip(second["snapshots"], keeper.kept, strict=True):
        assert_same(found, describe(run.result), 1e-11)
    saved = load_checkpoint(tmp_path / "host0/equal threads/checkpoint", CPU)
    assert type(saved.progress.state.clients) is ClientTable


def compare_unequal_ranks():
    # A rank that has been idle since the best round has one table for two rounds.
    worst = Checkpointing(every=1, best="test_loss", mode="max")
    idle = {"strategy": SCAFFOLD, "participation": 0.2, "rounds": 6, "checkpoint": worst}
    with patch.object(ranks.log, "warning") as warn:
        assert_same(describe(simulate(idle, resume="idle")), describe(simulate(idle, False)), 1e-11)
        rank = dist.get_rank()
        shifted = [(x + rank, y) for x, y in ragged.ragged_clients()]
        with pytest.raises(ValueError, match="rank 1 has other examples, or another partition,"):
            simulate({"strategy": FEDAVG}, clients=shifted)
        (model := ragged.model_for(FEDAVG))[0].weight.data += rank
        with pytest.raises(ValueError, match="rank 1 has other frozen parameters"):
            simulate({"strategy": FEDAVG}, model=lambda: model, frozen=["0"])

    def choose_best(sign, is_shared):
        metrics = {"mean": lambda output, _: sign * output.mean()}
        case = {"strategy": SCAFFOLD, "checkpoint": replace(worst, best="test_mean")}
        return describe(simulate(case, is_shared, metrics=metrics))

    assert_same(choose_best((-1) ** rank, True), choose_best(1, False), 1e-11)
    torch.set_num_threads(1 + rank)
    wide = {"strategy": FEDAVG, "model": lambda: torch.manual_seed(0) and nn.Linear(5, 20_000)}
    assert_same(describe(simulate(wide)), describe(simulate(wide, False)), 1e-11)
    return [call.args[0] % call.args[1:] for call in warn.call_args_list]


def test_ranks_with_unequal_work_inputs_metrics_and_threads(tmp_path):
    assert on_ranks(2, tmp_path, compare_unequal_ranks) == [[], []]


def warn_on_each_rank():
    def warn(row):
        record_warning(f"of rank {dist.get_rank()}")

    simulate({"strategy": FEDAVG}, resume="run", on_round=warn)


def test_the_folder_of_rank_0_gets_the_warnings_of_all_ranks(tmp_path):
    on_ranks(2, tmp_path, warn_on_each_rank)
    assert [*read_warnings(tmp_path / "host0/run")] == ["of rank 0", "of rank 1"]


def write_late_on_rank_one(layer, h):
    layer.count += 1
    if layer.count == 140 and dist.get_rank() == 1:
        layer.shift.data.copy_(h[0].detach())


def observe_refusal():
    def train(rounds, **options):
        model = plain.seeded(lambda: Writer(write_late_on_rank_one))
        return fedlocal.simulate(
            model, make_clients(), s.scaffold(0.01, 50), rounds, plain.BATCH, F.cross_entropy,
            runtime=Distributed(Loop(), timeout_seconds=60), device="cpu", **options,
        )  # fmt: skip

    with pytest.raises(ValueError, match="forward has changed the buffer shift"):
        train(4, resume="refused", checkpoint=Checkpointing(every=100))
    train(2, resume="whole", checkpoint=Checkpointing(every=2))


def test_a_refusal_on_one_rank_saves_the_completed_rounds_of_all(tmp_path):
    on_ranks(2, tmp_path, observe_refusal)
    refused = load_checkpoint(tmp_path / "host0/refused/checkpoint", CPU)
    whole = load_checkpoint(tmp_path / "host0/whole/checkpoint", CPU)
    assert len(refused.progress.history) == 2
    for part in (lambda state: state.server.anchor, lambda state: state.clients.everyone()):
        stored = [[*leaves(part(one.progress.state))] for one in (refused, whole)]
        torch.testing.assert_close(*stored, rtol=0, atol=0)


def test_a_partial_table_refuses_the_states_of_other_ranks():
    empty = ClientTable.of(torch.zeros(2), 4)
    table = PartialTable(empty.fresh, (), empty.block, empty.row, Ranks(1, 2, CPU))
    table = table.put(np.array([3]), torch.ones(1, 2))
    assert table.take(np.array([1, 3])).tolist() == [[0, 0], [1, 1]]
    with pytest.raises(RuntimeError, match="rank 1 reads the state of another rank's client"):
        table.everyone()


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
def test_received_states_leave_the_memory_after_they_were_read(tmp_path):
    def count_resident():
        mapping = Path("/proc/self/smaps").read_text().partition(str(tmp_path))[2]
        return int(mapping.partition("Rss:")[2].split()[0]) * 1024

    state = torch.ones(1, 1 << 18), (torch.tensor([True]), torch.zeros(1, 0), ())
    file = ReceivedStateStore(tmp_path)
    pieces = file.store((np.array([k]), state) for k in range(3))
    for _ in range(2):
        assert count_resident() == 0
        torch.testing.assert_close([states for _, states in pieces], [state] * 3, rtol=0, atol=0)
        assert count_resident() >= 3 << 20
        file.evict()
    assert [*tmp_path.iterdir()] == []
