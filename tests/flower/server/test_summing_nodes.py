"""Nodes that reply with sums give the run of one process: its ledger, and its model up to rounding.

That holds for any number of nodes, and whichever clients take part.
"""

import json
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from torch import nn

import strategies
from fedlocal import DropOut, Guard
from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.node import strategy_responder
from fedlocal.flower.node.request import OwnSite
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.flower.server import remote_population
from fedlocal.flower.server.remote_population import SummingNodes
from fedlocal.flower.server_app import app as server_app
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.messages.payload import check_flower_supports_strategy
from fedlocal.settings.errors import ConfigError
from fedlocal.slots import Mixing, ReadsSums
from fedlocal.slots.period import Epochs
from fedlocal.utils.files.reading import read_json
from fedlocal.vectors import running_sums
from fedlocal.vectors.trees import leaves, weighted_mean
from tests.support.choices import sample
from tests.support.flower import rig
from tests.support.flower.fixtures import pauses_cost_nothing  # noqa: F401 - a fixture
from tests.support.flower.rig import Rig, in_process
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - a fixture
from tests.support.problems import ragged
from tests.support.runs import served
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

QUICK = "dataset=synthetic", "model=logistic", "K=6", "H=2", "rounds=3", "dtype=float64"
# The first three have weights that follow from the server's state, a loss and a number of targets.
SPECIAL = "afl", "qffl", "minibatch_sgd", "scaffold", "double_compression"


@pytest.fixture(autouse=True)
def every_cohort_is_large(monkeypatch):
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    monkeypatch.setattr(running_sums, "BLOCK", 150)


@pytest.fixture
def summed_rounds(monkeypatch):
    """The indices of the rounds in which the server has asked for sums."""
    found, encode = [], remote_population.encode_sum_request

    def record(state, plan):
        found.append(plan.round_index)
        return encode(state, plan)

    monkeypatch.setattr(remote_population, "encode_sum_request", record)
    return found


def summing(sim, nodes, **given):
    return Rig(sim, nodes, min_nodes=None, population=SummingNodes, **given)


def assert_as_in_one_process(build, nodes):
    """Return the run's state over nodes."""
    _, state, ledger = summing(build(), nodes).run()
    _, expected, expected_ledger = in_process(build())
    for ours, theirs in zip(leaves(served(state)), leaves(served(expected)), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=1e-9, atol=1e-11, equal_nan=True)
    np.testing.assert_equal(ledger.records, expected_ledger.records)
    assert (state.sim_seconds, state.divergence) == (expected.sim_seconds, expected.divergence)
    return state


@pytest.mark.parametrize(
    "name", [one if one in SPECIAL else pytest.param(one, marks=pytest.mark.slow) for one in NAMES]
)
def test_every_method(name, summed_rounds):
    sim = ragged.simulation(strategy_of(name))
    try:
        check_flower_supports_strategy(sim)
    except ValueError as refusal:
        pytest.skip(f"refused over nodes: {refusal}")
    assert_as_in_one_process(lambda: ragged.simulation(strategy_of(name)), 3)
    needs_only_sums = has_synchronous_rounds(sim) and not list_individual_update_readers(sim)
    assert bool(summed_rounds) == needs_only_sums
    assert needs_only_sums or name not in SPECIAL


@pytest.mark.parametrize("seed", sample(range(40), 8))
def test_random_cohorts_and_nodes(seed, summed_rounds):
    rng = np.random.default_rng(seed)
    name = str(rng.choice(["fedavg", "fednova", "scaffold", "qffl", "ifca", "minibatch_sgd"]))
    options = {"fedavg": ["uplink=qsgd"], "ifca": ["strategy.spread=2", "strategy.clusters=3"]}
    strategy = strategy_of(name, *options.get(name, ()))
    if name in ("fedavg", "fednova") and rng.random() < 0.7:
        strategy = replace(strategy, period=Epochs(1))
    given = {"participation": float(rng.choice([0.4, 0.8, 1])), "faults": DropOut(0.3)}
    assert_as_in_one_process(lambda: ragged.simulation(strategy, **given), int(rng.integers(1, 7)))
    assert summed_rounds


def test_the_order_of_the_replies_changes_no_bit(monkeypatch):
    def train():
        return summing(ragged.simulation(strategy_of("scaffold")), 4).run()[1].server.anchor

    expected, request = train(), remote_population.request_until_quorum

    def reverse(*given):
        values, reached = request(*given)
        return dict(reversed(values.items())), reached

    monkeypatch.setattr(remote_population, "request_until_quorum", reverse)
    assert train().equal(expected)


@pytest.mark.parametrize(("name", "value"), [("fedavg", 1e4), ("qffl", np.nan), ("fedavg", np.nan)])
def test_the_guard_names_the_same_client(name, value, summed_rounds):
    def build():
        torch.manual_seed(0)
        sim = ragged.simulation(strategy_of(name), rounds=1, model=nn.Linear(5, 3))
        sim.objective.x[sim.clients.examples(3)] *= value
        return ragged.with_options(sim, guard=Guard(factor=3))

    assert "3" in assert_as_in_one_process(build, 2).divergence and summed_rounds


def test_only_checked_rounds_pack_each_message(monkeypatch):
    packed, pack = [], strategy_responder.pack_upload

    def record(form, upload, header, dtype):
        packed.append(header.round_index + 1)
        return pack(form, upload, header, dtype)

    monkeypatch.setattr(strategy_responder, "pack_upload", record)
    summing(ragged.simulation(strategy_of("fedavg"), rounds=7), 2).run()
    assert packed == [number for number in (1, 2, 4, 7) for _ in ragged.SIZES]


@dataclass(frozen=True)
class ByModel(ReadsSums, Mixing):
    def sum_weights(self, state, clients, info):
        return ((info.read[:, 0] * clients).softmax(0),)

    def mix(self, state, anchor, received, clients, info):
        return weighted_mean(received, *self.sum_weights(state, clients, info))[None], state


def test_weights_that_a_node_cannot_know_are_refused():
    strategy = strategies.local_sgd(period=1, weights="uniform")
    sim = ragged.simulation(replace(strategy, mixing=ByModel()))
    with pytest.raises(ConfigError, match=r"runtime\.send_sums=false sends each update"):
        summing(sim, 2).run()


def test_a_site_refuses_a_request_for_sums(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(rig, "OwnSite", lambda name: OwnSite(name, str(tmp_path)))
    with pytest.raises(NodesMissing):
        summing(ragged.simulation(strategy_of("fedavg")), 2, patience_seconds=0).run()
    assert "only the nodes of Flower's engine reply with unmasked sums" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("setting", "is_summed"),
    [
        ("strategy=vrl_sgd", True),
        ("privacy=client privacy.noise=1 privacy.seed=1", True),
        ("runtime.send_sums=false", False),
        ("runtime.min_nodes=1", False),
        ("mixing=median", False),
    ],
)
def test_the_command(cli, here, engine_in_process, summed_rounds, setting, is_summed):  # noqa: F811
    outcome = cli(*QUICK, "runtime=flower", *setting.split(), "hydra.run.dir=there")
    assert outcome.code == 0, outcome.err
    assert summed_rounds == [0, 1, 2] * is_summed
    plain = [one for one in setting.split() if not one.startswith("runtime")]
    assert cli(*QUICK, *plain, "hydra.run.dir=here").code == 0
    ours, theirs = (read_json(here / name / "summary.json") for name in ("there", "here"))
    for key in ("test_loss", "local_loss", "uplink_bytes", "sim_seconds"):
        assert ours[key] == pytest.approx(theirs[key], rel=1e-10)


def test_a_deployment_sends_each_update(tmp_path, summed_rounds):
    config = {"overrides": " ".join([*QUICK, "runtime=flower"]), "folder": str(tmp_path)}
    run_in_process(server_app, client_app, 2, config)
    assert read_json(tmp_path / "summary.json")["round"] == 3 and not summed_rounds


def test_a_stored_run_keeps_sending_each_update(cli, here, engine_in_process, summed_rounds):  # noqa: F811
    assert cli(*QUICK, "runtime=flower", "runtime.send_sums=false", "hydra.run.dir=run").code == 0
    file = here / "run/origin.json"
    origin = read_json(file) | {"format": 8, "sha256": None}
    origin["overrides"].remove("runtime.send_sums=false")
    del origin["config"]["runtime"]["send_sums"]
    file.write_text(json.dumps(origin))
    outcome = cli("resume=run", "rounds=5")
    assert outcome.code == 0 and "keeps runtime.send_sums=false" in outcome.out + outcome.err
    assert read_json(here / "run/summary.json")["round"] == 5 and not summed_rounds
