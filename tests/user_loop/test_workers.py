"""Workers of one or several ranks equal rules that are written by hand, and send little."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import strategies
from fedlocal import synchronize
from fedlocal.rounds.ranks import training, transfers
from fedlocal.slots.compress import QSGD, TopK
from fedlocal.user_loop import model as slices
from tests.support import user_loop as by_hand
from tests.support.user_loop import (
    PERIOD,
    STEPS,
    Script,
    assert_equal,
    build_network,
    compute_loss,
    flatten,
    launch,
    run_by_hand,
    shard,
)

pytestmark = pytest.mark.extended

ADAMW = Script(build_optimizer=lambda model: torch.optim.AdamW(model.parameters(), 0.01))
METHODS = {
    "local_sgd": (strategies.local_sgd(period=PERIOD), by_hand.Average, Script()),
    "vrl_sgd": (strategies.vrl_sgd(period=PERIOD), by_hand.VarianceReduced, Script()),
    "scaffold": (strategies.scaffold(period=PERIOD), by_hand.Scaffold, Script()),
    "diloco": (strategies.diloco(period=PERIOD), by_hand.OuterNesterov, ADAMW),
    "cocod_sgd": (strategies.cocod_sgd(period=PERIOD), by_hand.Cocod, Script()),
    "double_compression": (
        strategies.double_compression(period=PERIOD, uplink=TopK(1 / 3), downlink=TopK(1 / 3)),
        by_hand.SparseBothWays,
        Script(),
    ),
}


def run_methods(names, width, is_sharded):
    wrap = partial(shard, width=width) if is_sharded else DistributedDataParallel
    with patch.object(slices, "MIN_BUCKET_SIZE", 20):
        return [METHODS[name][2].run(METHODS[name][0], wrap, width) for name in names]


@pytest.mark.parametrize(
    ("workers", "width", "is_sharded"), [(2, 1, False), (4, 1, False), (2, 2, False), (2, 2, True)]
)
def test_workers_equal_rules_written_by_hand(tmp_path, workers, width, is_sharded):
    names = [name for name in METHODS if not (is_sharded and name == "double_compression")]
    results = launch(workers * width, tmp_path, run_methods, names, width, is_sharded)
    for name, models in zip(names, zip(*results, strict=True), strict=True):
        _, rule, script = METHODS[name]
        assert_equal(models[0], run_by_hand(script, rule, workers, width), msg=name)
        assert all(torch.equal(model, models[0]) for model in models), name


def count_link_use(strategy):
    """Return the sizes of what this rank gives to the link in the third round."""
    model, optimizer, _ = Script().start(DistributedDataParallel)
    sync = synchronize(model, optimizer, strategy, ranks_per_worker=2)
    Script().train(sync, model, optimizer, None, range(2 * PERIOD))
    sent = []

    def all_reduce(tensor, operation, group, is_async, call=dist.all_reduce):
        sent.append(("sum", dist.get_process_group_ranks(group), tensor.nbytes))
        return call(tensor, operation, group, is_async)

    def exchange(operations, call=dist.batch_isend_irecv):
        for one in operations:
            if one.op is dist.isend and one.peer // 2 != dist.get_rank() // 2:
                sent.append(("send", dist.get_process_group_ranks(one.group), one.tensor.nbytes))
        return call(operations)

    with patch.multiple(transfers.dist, all_reduce=all_reduce, batch_isend_irecv=exchange):
        Script().train(sync, model, optimizer, None, range(PERIOD))
    ddp_ranks = dist.get_process_group_ranks(model.process_group)
    sync.finish()
    return sent, ddp_ranks, dist.get_process_group_ranks(model.process_group)


def test_one_copy_of_a_workers_update_crosses_the_link(tmp_path):
    results = launch(4, tmp_path, count_link_use, strategies.vrl_sgd(period=PERIOD))
    for rank, (sent, ddp_ranks, restored_ranks) in enumerate(results):
        sums = [entry for entry in sent if entry[0] == "sum"]
        assert sums == [("sum", [0, 2], 93 * 8)] * (rank % 2 == 0)
        assert sum(size for kind, _, size in sent if kind == "send") < 300
        assert ddp_ranks == ([0, 1] if rank < 2 else [2, 3])
        assert restored_ranks == [0, 1, 2, 3]


def run_with_and_without_packing():
    script = Script(partial(build_network, norm=True))
    results = []
    for strategy in strategies.vrl_sgd(period=PERIOD, uplink=QSGD(2)), strategies.sparq_sgd():
        packed = script.run(strategy, width=2)
        # This is how the update of a diverged worker travels.
        with patch.object(training, "try_pack_losslessly", return_value=None):
            results.append((packed, script.run(strategy, width=2)))
    return results


def test_messages_of_any_length_or_form_reach_all_ranks_of_a_worker(tmp_path):
    results = launch(4, tmp_path, run_with_and_without_packing)
    for by_rank in zip(*results, strict=True):
        assert all(torch.equal(model, by_rank[0][0]) for pair in by_rank for model in pair)


def evaluate_and_resume_shards():
    script = Script(lambda: build_network(norm=True, seed=dist.get_rank() // 2))
    strategy = strategies.vrl_sgd(period=PERIOD)
    wrap = partial(shard, width=2)
    plain = script.run(strategy, wrap, width=2)
    model, optimizer, _ = script.start(wrap)
    sync = synchronize(model, optimizer, strategy, ranks_per_worker=2)
    script.train(sync, model, optimizer, None, range(4))
    with torch.no_grad():
        with sync.global_model():
            compute_loss(model, 0, 0)
        # This leaves gathered weights behind.
        compute_loss(model.eval(), 0, 0)
    torch.save(sync.state_dict(), "state.pt")
    script.train(sync, model.train(), optimizer, None, range(4, STEPS))
    sync.finish()
    evaluated = flatten(model)
    resumed, optimizer, _ = script.start(wrap)
    sync = synchronize(resumed, optimizer, strategy, ranks_per_worker=2)
    sync.load_state_dict(torch.load("state.pt", weights_only=True))
    script.train(sync, resumed, optimizer, None, range(4, STEPS))
    sync.finish()

    model, optimizer, _ = script.start(wrap)
    with pytest.raises(ValueError, match="ErrorFeedback needs the whole model"):
        synchronize(model, optimizer, strategies.double_compression(), ranks_per_worker=2)
    with pytest.raises(ValueError, match=r"sharded over the ranks .* one-dimensional mesh"):
        synchronize(model, optimizer, strategy)
    return plain, evaluated, flatten(resumed)


def test_shards_are_evaluated_and_resumed_without_a_change(tmp_path):
    results = launch(4, tmp_path, evaluate_and_resume_shards)
    assert all(torch.equal(model, results[0][0]) for models in results for model in models)
