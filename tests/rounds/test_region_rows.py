"""A large run stores each region's model once, and programs see a row for each client."""

import pickle
from dataclasses import dataclass, replace

import pytest
import torch

import fedlocal
from fedlocal import Callback, Checkpointing, Extension
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.vectors.rows import SharedRows
from fedlocal.vectors.trees import leaves
from strategies import hierarchical_fedavg
from strategies.hierarchical_fedavg import MeansOfRegions
from tests.support.large_cohorts import as_if_large
from tests.support.problems import ragged

pytestmark = pytest.mark.extended

# The first client is not in the first region.
STRATEGY = hierarchical_fedavg(0.1, 2, regions=[1, 0, 1], global_every=2)
K = len(ragged.SIZES)


def simulate(rounds=5, strategy=STRATEGY, **given):
    model, clients = ragged.small_model(), ragged.ragged_clients()
    return fedlocal.simulate(model, clients, strategy, rounds, 6, progress=False, **given)


def are_whole(server):
    rows = leaves((server.anchor, server.outer))
    return all(type(each) is torch.Tensor and len(each) == K for each in rows)


def assert_equal(a, b):
    assert are_whole(a.server_state) and are_whole(b.server_state)
    mine, other = ((each.server_state, each.params, each.client_params) for each in (a, b))
    assert all(torch.equal(*pair) for pair in zip(leaves(mine), leaves(other), strict=True))


class Reads(Callback):
    def on_start(self, run):
        assert are_whole(run.progress.state.server)

    on_round = on_start


@dataclass(frozen=True)
class ReadsInRounds(Extension):
    def measure(self, sim, now, due):
        assert are_whole(now.before.server) and are_whole(now.after.server)
        return {}


@dataclass(frozen=True)
class OwnConsensus(MeansOfRegions):
    def consensus(self, state, anchor):
        assert type(anchor) is torch.Tensor
        return super().consensus(state, anchor)


@pytest.mark.each_value(keep=["reader1-0.4"])
@pytest.mark.parametrize("participation", [1.0, 0.4])
@pytest.mark.parametrize(
    "reader",
    [
        {"callbacks": [Reads()]},
        {"extensions": [ReadsInRounds()]},
        {"strategy": replace(STRATEGY, mixing=OwnConsensus((1, 0, 1)))},
    ],
)
def test_a_program_sees_whole_stacks_with_the_same_bits(reader, participation):
    with as_if_large():
        stored_once = simulate(participation=participation)
        assert isinstance(vars(stored_once)["server_state"].anchor, SharedRows)
        assert_equal(stored_once, simulate(participation=participation, **reader))
    small = simulate(participation=participation)
    torch.testing.assert_close(stored_once.server_state.anchor, small.server_state.anchor)


@pytest.mark.parametrize(("first", "then"), [([], []), ([], [Reads()]), ([Reads()], [])])
def test_either_checkpoint_resumes_either_way(first, then, tmp_path):
    given = {"checkpoint": Checkpointing(1, keep=True, best="train_loss")}
    with as_if_large():
        simulate(3, resume=tmp_path, callbacks=first, **given)
        saved = load_checkpoint(tmp_path / "checkpoint", torch.device("cpu")).progress.state
        assert are_whole(saved.server) == bool(first)
        resumed, whole = simulate(resume=tmp_path, callbacks=then, **given), simulate(**given)
    assert_equal(resumed, whole)
    assert_equal(resumed.best, whole.best)


def test_the_guard_sees_the_models_of_the_regions():
    def diverging():
        torch.manual_seed(0)
        clients = [(torch.ones(2, 4), torch.tensor([0, 0]))] * 100
        # The norm of an update is finite in float32, and that of a row for each client is not.
        strategy = hierarchical_fedavg(3e18, 1, global_every=100)
        return fedlocal.simulate(torch.nn.Linear(4, 2), clients, strategy, 3, progress=False)

    with as_if_large():
        stored_once = diverging()
    assert stored_once.divergence.startswith(
        "the updates are finite, but the server's state is not"
    )
    assert len(stored_once.history) == len(diverging().history) == 1


def test_a_pickled_result_has_whole_stacks():
    with as_if_large():
        result = simulate()
    assert are_whole(vars(pickle.loads(pickle.dumps(result)))["server_state"])
