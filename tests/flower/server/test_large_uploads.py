"""The server adds up large uploads one at a time, and gets the bits of a simulation."""

import errno
import weakref
from copy import deepcopy

import numpy as np
import pytest
import torch

from fedlocal import Guard
from fedlocal.flower.server import quorum, remote_population, round_requests
from fedlocal.rounds import synchronous
from fedlocal.rounds.simulation import init_run_state
from strategies import fedadam, fedala, fednova, fedsmoo, scaffold
from tests.support.choices import sample
from tests.support.flower.node_runs import (
    STATEFUL,
    Silent,
    assert_equal_clients,
    assert_same,
    lost_reply,
    rig_of,
)
from tests.support.flower.rig import Rig, advanced, in_process
from tests.support.large_cohorts import as_if_large
from tests.support.problems.ragged import simulation, with_options
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def large(monkeypatch):
    monkeypatch.setattr(quorum, "MAX_STACK_ELEMENTS", 0)
    with as_if_large():
        yield


def run_in_folder(rig, folder):
    with rig.grid.use_run_identity():
        sim = rig.over_nodes()
        sim.population.registry.folder = folder
        return sim, *advanced(sim, init_run_state(sim), sim.rounds)


@pytest.mark.parametrize(
    "name", sample(NAMES, 24, keep=["fedavg", "scaffold", "ifca", "async_diloco", "power_sgd"])
)
def test_sums_equal_the_simulation(name, tmp_path):
    sim = simulation(strategy_of(name), rounds=3)
    assert_same(run_in_folder(rig_of(sim, 3), tmp_path), in_process(sim))
    # Compressed gossip logs that its evaluations move more bytes than its training.
    assert {file.name for file in tmp_path.iterdir()} - {"events.log"} == {"sites.json"}


@pytest.mark.parametrize(
    "method",
    [
        scaffold(0.05, 3, momentum=0.9, weights="examples", form="niid_bench"),
        fednova(0.05, epochs=1, form="flower"),
        fedadam(0.05, 3, bias_correction=True),
        fedsmoo(0.05, 3, weight_decay=0.1, decay_in_sam=False),
        fedala(0.05, 3),
    ],
)
def test_the_forms_of_the_recipes(method, tmp_path):
    sim = simulation(method, rounds=3)
    assert_same(run_in_folder(Rig(sim, 3), tmp_path), in_process(sim))


def test_blocks_of_several_uploads(tmp_path):
    sim = simulation(STATEFUL, rounds=3)
    with as_if_large(block=2 * len(sim.start)):
        assert_same(run_in_folder(Rig(sim, 3), tmp_path), in_process(sim))


def test_a_guard_still_gets_single_updates(tmp_path):
    sim = with_options(simulation(strategy_of("fedavg"), rounds=2), guard=Guard("clip", norm=0.01))
    assert_same(run_in_folder(Rig(sim, 3), tmp_path), in_process(sim))


def test_only_the_sites_that_answered_have_weights(tmp_path):
    here = in_process(simulation(STATEFUL, rounds=3, faults=Silent(client=2, round_index=1)))
    rig = Rig(simulation(STATEFUL, rounds=3), 5, carry=lost_reply(2, 1), timeout_seconds=3)
    assert_equal_clients(rig, run_in_folder(rig, tmp_path), here)


def test_a_full_disk_changes_nothing(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(remote_population, "concatenate_on_disk", fail)
    sim = simulation(STATEFUL, rounds=2)
    assert_same(run_in_folder(Rig(sim, 3), tmp_path), in_process(sim))


def test_earlier_replies_are_freed_before_the_next_download(tmp_path, monkeypatch):
    rig, earlier = Rig(simulation(strategy_of("fedavg"), rounds=1), 5), []
    pull, unpack = rig.grid.pull_messages, round_requests.unpack_upload

    def pull_watched(ids):
        assert not [type(one()) for one in earlier if one() is not None]
        # A copy, since the nodes of this process share their arrays with the server.
        replies = deepcopy(pull(ids))
        arrays = [one.content["uploads"]["payloads"] for one in replies if "uploads" in one.content]
        assert len(arrays) <= 1
        earlier.extend(map(weakref.ref, arrays))
        return replies

    def unpack_watched(*given):
        upload = unpack(*given)
        earlier.append(weakref.ref(upload.message[0].untyped_storage()))
        return upload

    monkeypatch.setattr(rig.grid, "pull_messages", pull_watched)
    monkeypatch.setattr(round_requests, "unpack_upload", unpack_watched)
    run_in_folder(rig, tmp_path)
    assert len(earlier) == 10


@pytest.mark.parametrize(("method", "is_kept"), [(strategy_of("fedavg"), False), (STATEFUL, True)])
def test_the_change_of_a_large_model_is_kept_only_if_it_is_sent(method, is_kept, monkeypatch):
    sim, expected, ledger = in_process(simulation(method, rounds=3))
    monkeypatch.setattr(synchronous, "MAX_STACK_ELEMENTS", 0)
    _, state, other = Rig(sim, 3).run()
    assert (state.broadcast != ()) == is_kept
    assert torch.equal(state.server.anchor, expected.server.anchor)
    np.testing.assert_equal(other.records, ledger.records)
