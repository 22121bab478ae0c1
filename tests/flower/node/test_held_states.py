"""The engine's only worker holds the clients' states, and saves them with the server's checkpoint.

Invariant: the nodes' files have every state that the server's checkpoint names.
"""

import os
import signal
import time
from pathlib import Path

import pytest

from fedlocal import Callback, read_rows
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.node import held_states
from fedlocal.flower.node.request import OwnSite
from fedlocal.flower.protocol.held_states import CheckpointedStates
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server_app import app as server_app
from fedlocal.rounds.simulation import init_run_state
from fedlocal.runs import driver
from fedlocal.runs.warnings_file import read_warnings
from fedlocal.settings.errors import ConfigError
from tests.support.choices import sample
from tests.support.flower import rig
from tests.support.flower.forked_engine import forked_engines  # noqa: F401 - a fixture
from tests.support.flower.one_worker import (
    SMALL,
    assert_same_results,
    check_random_crashes,
    list_checkpointed_states,
    list_stored_states,
    run_on_workers,
)
from tests.support.problems import ragged
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

VRL = f"{SMALL} strategy=vrl_sgd checkpoint.every=4"
ONE_WORKER = *VRL.split(), "runtime.supernodes=1"


@pytest.fixture
def saved_rounds(monkeypatch):
    found, save = [], driver.save_checkpoint

    def record(folder, checkpoint, journal):
        found.append(len(checkpoint.progress.history))
        save(folder, checkpoint, journal)

    monkeypatch.setattr(driver, "save_checkpoint", record)
    return found


@pytest.mark.parametrize("seed", [*range(7, 14), *sample(range(14, 35), 1)])
def test_crashes_at_random_moments_change_no_bit(seed, tmp_path, monkeypatch):
    check_random_crashes(seed, tmp_path, monkeypatch, "cpu")


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        *(f"strategy={name}" for name in NAMES),
        "strategy=scaffold evaluate.clients=true checkpoint.best=train_loss",
        "strategy=ditto evaluate.clients=true checkpoint.best=local_loss checkpoint.mode=max",
        "strategy=scaffold diagnostics=true",
        "strategy=scaffold attack=sign_flip availability=markov",
        "strategy=fedavg uplink=topk mixing=krum K=12 participation=0.7 faults=dropout",
    ],
)
def test_holding_changes_no_bit_of_any_method(setting, tmp_path, monkeypatch):
    monkeypatch.setattr("fedlocal.vectors.running_sums.MAX_STACK_ELEMENTS", 10)
    line = f"{SMALL} rounds=3 checkpoint.every=2 {setting}"
    try:
        run_on_workers(tmp_path / "every", line, nodes=2, workers=2)
    except (ValueError, ConfigError) as refusal:
        pytest.skip(f"refused with these settings: {refusal}")
    run_on_workers(tmp_path / "held", line, nodes=2)
    assert_same_results(tmp_path / "held", tmp_path / "every")


def test_the_files_have_the_last_two_checkpoints_only(tmp_path, saved_rounds):
    run_on_workers(tmp_path, f"{VRL} rounds=12", nodes=2)
    assert saved_rounds == [4, 8, 12]
    assert list_stored_states(tmp_path) == {(k, index) for k in range(6) for index in (7, 11)}


@pytest.mark.parametrize(
    "setting",
    [
        "strategy=fedavg privacy=client privacy.noise=1",
        "strategy=fedavg privacy=example privacy.noise=1",
        "runtime.min_nodes=1",
        "strategy=async_local_sgd",
    ],
)
def test_some_runs_keep_a_checkpoint_in_every_round(tmp_path, saved_rounds, setting):
    run_on_workers(tmp_path, f"{SMALL} checkpoint.every=2 rounds=3 {setting}")
    assert saved_rounds == [1, 2, 3]


def test_several_workers_and_deployments_do_so_too(tmp_path, saved_rounds):
    line = f"{VRL} rounds=3"
    run_on_workers(tmp_path / "engine", line, nodes=2, workers=2)
    run_in_process(server_app, client_app, 1, {"overrides": line, "folder": str(tmp_path / "site")})
    assert saved_rounds == [1, 2, 3] * 2


def test_a_lost_state_ends_the_attempt_and_the_run_returns_to_its_checkpoint(tmp_path, capsys):
    def forget(message):
        if message.metadata.group_id == "6":
            held_states.get_worker_memory.cache_clear()
        return (message,)

    line = f"{SMALL} strategy=double_compression checkpoint.every=4"
    with pytest.raises(NodesMissing, match="site 0 failed: this node has lost the state"):
        run_on_workers(tmp_path / "run", line, carry=forget)
    assert len(read_rows(tmp_path / "run")) == 6
    run_on_workers(tmp_path / "run", line)
    assert "resuming after round 4" in capsys.readouterr().out
    # The node's copy of the global model is not asked for in vain.
    assert not [one for one in read_warnings(tmp_path / "run") if "cannot run" in one]
    run_on_workers(tmp_path / "calm", line)
    assert_same_results(tmp_path / "run", tmp_path / "calm")


def test_a_site_refuses_to_hold_states(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(rig, "OwnSite", lambda name: OwnSite(name, str(tmp_path)))
    nodes = rig.Rig(ragged.simulation(strategy_of("vrl_sgd")), 1, patience_seconds=0)
    with nodes.grid.use_run_identity(), pytest.raises(NodesMissing):
        sim = nodes.over_nodes()
        state = init_run_state(sim)
        sim.population.registry.checkpointed = CheckpointedStates(0, state.clients.counted)
        rig.advanced(sim, state, 1)
    assert "only the nodes of Flower's engine hold states in memory" in capsys.readouterr().out


class Disturb(Callback):
    """Once after each of these rounds, the forked engine signals its command or dies."""

    def __init__(self, rounds, number=None):
        self.rounds, self.number = rounds, number

    def on_round(self, run):
        done = len([*Path().glob("disturbed-*")])
        if done < len(self.rounds) and run.round == self.rounds[done]:
            Path(f"disturbed-{done}").touch()
            if self.number is None:
                os._exit(1)
            os.kill(os.getppid(), self.number)
            time.sleep(1)


def disturb(rounds, number="null"):
    return f"+callbacks.disturb={{_target_:{__name__}.Disturb,rounds:{rounds},number:{number}}}"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_saves_its_round_at_both_ends(cli, here, forked_engines, number):  # noqa: F811
    outcome = cli(*ONE_WORKER, disturb([6], int(number)), "hydra.run.dir=run")
    assert outcome.code == 128 + number and "interrupted after round 6 of 9" in outcome.err
    named = list_checkpointed_states(here / "run")
    assert named == {(k, 5) for k in range(6)} and named <= list_stored_states(here / "run")
    assert "resuming after round 6" in cli("resume=run").out
    assert cli(*ONE_WORKER, "hydra.run.dir=calm").code == 0
    assert_same_results(here / "run", here / "calm")


def test_a_failure_in_a_recomputed_round_is_no_second_one(cli, here, forked_engines):  # noqa: F811
    outcome = cli(*ONE_WORKER, disturb([7, 5]), "hydra.run.dir=run")
    assert outcome.code == 0 and outcome.out.count("resuming after round 4") == 2, outcome.err
    assert cli(*ONE_WORKER, "hydra.run.dir=calm").code == 0
    assert_same_results(here / "run", here / "calm")
