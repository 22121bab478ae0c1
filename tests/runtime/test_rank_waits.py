"""Count how often ranks wait in a round, and end them when they disagree without having waited."""

import os
import time
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import numpy as np
import pytest
import torch.distributed as dist
from torch import nn

import fedlocal
import strategies as s
from fedlocal import Checkpointing, Distributed, Goal
from fedlocal.rounds import single_round, synchronous
from fedlocal.rounds.cohorts.cohort import restrict_plan_members
from fedlocal.rounds.ranks import training, transfers
from fedlocal.rounds.ranks import training as uploads
from fedlocal.runs import driver, ranks, trainers
from fedlocal.runtime.distributed import set_up_ranks
from fedlocal.slots.compress import ScaledSign
from fedlocal.utils.checks import RankError
from tests.support.ranks import on_ranks, run_tasks
from tests.support.runtime.rank_runs import (
    COCOD,
    DOUBLE,
    FEDAVG,
    assert_same,
    describe,
    normalized,
    simulate,
)

pytestmark = pytest.mark.integration
RARELY = fedlocal.Evaluate(every=100)
BATCH_NORM = {"model": normalized}
# Each case with its waits and its all-reduces in an ordinary round.
CASES = {
    "dense": ({"strategy": FEDAVG, "evaluate": fedlocal.Evaluate(every=1)}, 1, 1),
    "buffers": ({"strategy": s.vrl_sgd(0.1, 2), **BATCH_NORM}, 1, 2),
    "momentum": ({"strategy": s.local_sgd(0.1, 2, momentum=0.5, buffers="average")}, 1, 2),
    "messages": ({"strategy": DOUBLE, **BATCH_NORM}, 1, 1),
    "stack": ({"strategy": s.choco_sgd(0.1, 2)}, 1, 0),
    "overlap": ({"strategy": COCOD}, 1, 1),
    "idle rank": ({"strategy": s.scaffold(0.1, 2), "participation": 0.4}, 1, 1),
    "goal": ({"strategy": FEDAVG, "goal": Goal("test_loss", 0.0)}, 1, 1),
    "folder": ({"strategy": FEDAVG, "resume": "run", "checkpoint": Checkpointing(every=3)}, 1, 1),
    # The gradients and their norms, and then the updates.
    "gradients first": ({"strategy": s.mime(0.1, 2)}, 2, 3),
    "weights from losses": ({"strategy": s.qffl(0.1, 2)}, 2, 1),
}
BLOCKING = "all_gather all_gather_object barrier broadcast broadcast_object_list recv send".split()


def count_second_round(case):
    """Return how often the round waits for newly started transfers, and its all-reduces."""
    events = []

    def record(owner, name, signs):
        function = getattr(owner, name)

        def record_and_call(*arguments, **options):
            events.append(signs)
            return function(*arguments, **options)

        return patch.object(owner, name, record_and_call)

    with ExitStack() as stack:
        for name in BLOCKING:
            stack.enter_context(record(dist, name, "()"))
        stack.enter_context(record(dist, "all_reduce", "+("))
        stack.enter_context(record(dist, "batch_isend_irecv", "("))
        stack.enter_context(record(transfers, "_wait_for_transfers", ")"))
        simulate({"evaluate": RARELY} | case, on_round=lambda _: events.append(" "))
    assert not any(transfers._IN_FLIGHT.values())
    second = "".join(events).split(" ")[1]
    return second.count("()"), second.count("+")


def count_cases():
    return {name: count_second_round(case) for name, (case, _, _) in CASES.items()}


@pytest.mark.parametrize("size", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_an_ordinary_round_waits_once(size, tmp_path):
    expected = {name: (waits, sums) for name, (_, waits, sums) in CASES.items()}
    assert on_ranks(size, tmp_path, count_cases) == [expected] * size


def list_checkpoints_with_a_slow_clock(slow_rank):
    """Return the rounds that this rank saves, if each takes four minutes on `slow_rank` alone."""
    minutes, saved = [0], []
    save = ranks.RankTrainer.save

    def pass_time(_):
        minutes[0] += 4 * (dist.get_rank() == slow_rank)

    def record_and_save(self, progress, folder):
        saved.append(len(progress.history))
        save(self, progress, folder)

    case = {"strategy": FEDAVG, "rounds": 9, "checkpoint": Checkpointing(every=100)}
    with (
        patch.object(driver, "monotonic", lambda: 60 * minutes[0]),
        patch.object(ranks.RankTrainer, "save", record_and_save),
    ):
        simulate(case | {"resume": f"run{slow_rank}"}, on_round=pass_time)
    return saved


def list_timed_checkpoints():
    return [list_checkpoints_with_a_slow_clock(rank) for rank in (0, 1)]


def test_the_time_of_rank_0_decides_on_a_checkpoint(tmp_path):
    assert on_ranks(2, tmp_path, list_timed_checkpoints) == [[[4, 8], []]] * 2


def spoil_second_round(num_members):
    """Return a context in which rank 1 has only this many members; with None, another model."""

    def train(sim, population, state, plan):
        if (plan.round_index, dist.get_rank()) == (1, 1):
            if num_members is None:
                state.server.anchor.add_(1e-9)
            else:
                plan = restrict_plan_members(plan, np.arange(num_members))
        return training.train_and_exchange_uploads(sim, population, state, plan)

    return patch.object(synchronous, "train_and_exchange_uploads", train)


def disagree_and_run_again():
    expected = describe(simulate({"strategy": DOUBLE}))
    message = "rank 1 computes a different model from rank 0"
    for strategy, num_members in ((COCOD, None), (FEDAVG, 2), (DOUBLE, 2), (DOUBLE, 0)):
        with spoil_second_round(num_members), pytest.raises(RuntimeError, match=message):
            simulate({"strategy": strategy})
    with pytest.raises(RuntimeError, match=message):
        simulate({"strategy": COCOD}, model=lambda: nn.Linear(5, 3 + 100 * dist.get_rank()))
    with patch.object(training, "train_groups", side_effect=KeyError), pytest.raises(KeyError):
        simulate({"strategy": s.cocod_sgd(0.1, 2, uplink=ScaledSign())})
    assert_same(describe(simulate({"strategy": DOUBLE})), expected)


def test_every_rank_reports_a_disagreement_and_can_run_again(tmp_path):
    on_ranks(3, tmp_path, disagree_and_run_again)


def disagree_on_the_number_of_sums():
    # The two weightings are proportional for a single member.
    strategy = s.fednova(0.1, epochs=2)
    with spoil_second_round(1), patch.object(dist, "all_reduce", wraps=dist.all_reduce) as sums:
        try:
            simulate({"strategy": strategy, **BATCH_NORM}, on_round=lambda _: sums.reset_mock())
        finally:
            print(f"started {sums.call_count} sums", flush=True)


@pytest.mark.slow
def test_ranks_with_different_numbers_of_sums_report_their_disagreement(tmp_path):
    first, second = run_tasks(2, tmp_path, disagree_on_the_number_of_sums)
    assert (first.code, second.code) == (1, 1)
    message = "rank 1 computes a different model"
    assert message in second.output and "started 0 sums" in second.output
    # Rank 1 may have exited before rank 0 sends.
    assert message in first.output or "whose output has the cause" in first.output


def run_in_two_groups(folder):
    """Fail in a script's own group, and then run with a goal that only rank 0 evaluates often."""
    rank = int(os.environ["SLURM_PROCID"])

    def connect(name):
        address = (folder / name).as_uri()
        dist.init_process_group("gloo", address, timedelta(seconds=120), 2, rank)

    connect("first")
    with pytest.raises(ZeroDivisionError if rank else RankError):
        simulate({"strategy": FEDAVG}, on_round=lambda _: 1 / (1 - rank))
    dist.destroy_process_group()
    connect("second")
    evaluate = fedlocal.Evaluate(every=100 if rank else 2)
    return len(
        simulate({"strategy": FEDAVG}, evaluate=evaluate, goal=Goal("test_loss", 9.0)).history
    )


@pytest.mark.slow
def test_a_new_group_runs_after_an_error_and_with_unequal_evaluations(tmp_path):
    assert on_ranks(2, tmp_path, run_in_two_groups, tmp_path) == [2, 2]


def fail_on_one_rank(stalls):
    def fail(row):
        Distributed(timeout_seconds=2 if stalls else 300).connect()
        if dist.get_rank() == 1:
            time.sleep(15 * stalls)
            raise KeyError("a mistake")

    simulate({"strategy": DOUBLE}, on_round=fail)


@pytest.mark.parametrize("stalls", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_error_or_a_stall_on_one_rank_ends_all(stalls, tmp_path):
    first, second, third = run_tasks(3, tmp_path, fail_on_one_rank, stalls)
    assert (first.code, second.code, third.code) == (1, 1, 1)
    assert "a mistake" in second.output
    assert "rank 0 has lost another" in first.output and "rank 2 has lost another" in third.output
    assert ("Timed out" in first.output + third.output) == stalls


def run_as_in_one_box():
    def set_up(device):
        return replace(set_up_ranks(device), keeps_updates_on_device=True)

    cases = [{"strategy": replace(FEDAVG, uplink=ScaledSign())}, {"strategy": s.choco_sgd(0.1, 2)}]
    with (
        patch.object(ranks, "set_up_ranks", set_up),
        patch.object(uploads, "PackedOutbox", side_effect=AssertionError),
        patch.object(ranks.log, "warning") as warn,
    ):
        for case in cases:
            assert_same(describe(simulate(case)), describe(simulate(case, False)), 1e-11)
        assert count_second_round(cases[0]) == (1, 1)
    return [call.args[1] for call in warn.call_args_list]


def test_the_gpus_of_one_host_pack_nothing(tmp_path):
    (of_sums, of_stack, _), _ = on_ranks(2, tmp_path, run_as_in_one_box)
    assert "compression (the GPUs of one host send a dense sum)" in of_sums
    assert "bit packing" in of_stack


def read_wall_seconds(is_shared, folder=None):
    """Return `wall_seconds` on a clock that only callbacks and checkpoints advance, by 1 s."""
    ticks = []
    case = {"strategy": FEDAVG, "resume": folder, "checkpoint": Checkpointing(every=1)}
    with ExitStack() as stack:
        for module in (single_round, trainers, ranks):
            stack.enter_context(patch.object(module, "perf_counter", ticks.__len__))
        stack.enter_context(patch.object(ranks, "save_checkpoint", lambda *_: ticks.append(1)))
        result = simulate(case, is_shared, on_round=ticks.append)
    return [row["wall_seconds"] for row in result.history]


def test_wall_seconds_of_ranks_include_the_time_between_rounds(tmp_path):
    assert on_ranks(2, tmp_path, read_wall_seconds, True, "run") == [[0, 1, 2]] * 2
    assert read_wall_seconds(False) == [0, 0, 0]
