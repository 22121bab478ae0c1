"""Flower's nodes on the stand-in for a GPU: the CPU's numbers, and the bytes that they move."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from torch import nn

import strategies
from fedlocal import Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.builders.run import build
from fedlocal.cli.check.cases import (
    AUTOCAST,
    list_all_cases,
    write_language_model,
    write_synthetic_data_files,
)
from fedlocal.cli.check.report import fix_privacy_noise
from fedlocal.flower.server.remote_population import FlowerNodes, SummingNodes
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.settings.compose import compose
from fedlocal.slots.compress import QSGD
from fedlocal.vectors import running_sums
from fedlocal.vectors.trees import leaves
from tests.support import fake_cuda
from tests.support.flower.fixtures import pauses_cost_nothing  # noqa: F401 - a fixture
from tests.support.flower.rig import Rig, in_process
from tests.support.problems import ragged
from tests.support.runs import served
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

RECORDED = Vmapped(program="recorded")
WIDTHS = pytest.mark.parametrize("float64", [True, False], ids=["float64", "no_float64"])

# The methods and mixed precision have tests of their own. Nodes keep no files of states, and do
# not start an engine.
OPTIONS = {
    case.name: case
    for case in list_all_cases()
    if case.name.removeprefix("strategy=") not in NAMES
    and not case.name.startswith(("spill=", "runtime=flower", AUTOCAST))
}
MIXED_PRECISION = OPTIONS.pop("precision=bf16")


def quick(cases, *chosen):
    """All cases; those that are not chosen are slow."""
    assert {*chosen} <= {*cases}
    return [one if one in chosen else pytest.param(one, marks=pytest.mark.slow) for one in cases]


def over_nodes(sim, population=FlowerNodes):
    """Run on two nodes. A failure of a node would only count as a client that is absent."""
    try:
        rig = Rig(sim, 2, population=population)
    except ValueError as refusal:
        pytest.skip(f"refused over nodes: {refusal}")
    _, state, ledger = rig.run()
    assert not [one.error.reason for one in rig.messages if one.has_error()]
    assert not [one.content["refused"] for one in rig.messages if "refused" in one.content]
    return state, ledger


def assert_as_on_the_cpu(sim, expected, population=FlowerNodes):
    (state, ledger), (_, their_state, their_ledger) = over_nodes(sim, population), expected()
    assert state.server.anchor.device.type == "gpu"
    for ours, theirs in zip(leaves(served(state)), leaves(served(their_state)), strict=True):
        torch.testing.assert_close(ours.cpu(), theirs, rtol=1e-4, atol=1e-5, check_dtype=False)
    for ours, theirs in zip(ledger.records, their_ledger.records, strict=True):
        np.testing.assert_equal(ours.steps, theirs.steps)


def ragged_run(strategy, device):
    return ragged.simulation(strategy, RECORDED, rounds=3, dtype=torch.float32, device=device)


@cache
def method_on_the_cpu(name):
    return in_process(ragged_run(strategy_of(name), "cpu"))


@pytest.mark.each_value
@WIDTHS
@pytest.mark.parametrize("name", quick(NAMES, "scaffold", "double_compression", "async_local_sgd"))
def test_every_method(name, float64):
    with fake_cuda.present(float64=float64):
        assert_as_on_the_cpu(ragged_run(strategy_of(name), "gpu"), lambda: method_on_the_cpu(name))


@cache
def composed(line):
    overrides = fix_privacy_noise(OPTIONS[line].overrides)
    # At seed 0, this network amplifies float32's rounding a thousandfold; in float64 it agrees.
    seed = "seed=1" if line == "model=timm" else ""
    return compose(f"runtime.program=recorded {overrides} {seed}").cfg


def option_run(line, device):
    cfg = composed(line).copy()
    cfg.device = device
    return build(cfg).simulation


@cache
def option_on_the_cpu(line):
    return in_process(option_run(line, "cpu"))


@pytest.mark.each_value
@WIDTHS
@pytest.mark.parametrize("line", quick(OPTIONS, "downlink=qsgd", "model.batch_norm=true"))
def test_every_option(line, float64, here):
    write_synthetic_data_files(here)
    if line == "model=causal_lm":
        pytest.importorskip("peft")
        # The run on the CPU is cached, so each test writes the same weights.
        torch.manual_seed(0)
        write_language_model(here)
    with fake_cuda.present(float64=float64):
        assert_as_on_the_cpu(option_run(line, "gpu"), lambda: option_on_the_cpu(line))


@pytest.mark.slow
@WIDTHS
@pytest.mark.parametrize("program", ["direct", "recorded"])
def test_mixed_precision_differs_from_float32_by_rounding(program, float64, here):
    """A group of one client runs without vmap, and so rounds to bfloat16 at other points."""
    write_synthetic_data_files(here)
    cfg = compose(f"runtime.program={program} {MIXED_PRECISION.overrides} device=cpu").cfg
    cfg.precision = "full"
    expected = in_process(build(cfg).simulation)[1].server.anchor
    cfg.precision, cfg.device = "bf16", "gpu"
    with fake_cuda.present(float64=float64):
        state, _ = over_nodes(build(cfg).simulation)
        error = (state.server.anchor.cpu() - expected).abs().max()
    assert 1e-5 < error < torch.finfo(torch.bfloat16).eps * expected.abs().max()


def test_a_compressed_downlink_to_clients_without_a_state(gpu):
    """Only the stored anchor is on the nodes, so no state of a client tells its device."""
    method = replace(strategies.fedavg(period=2), downlink=QSGD(8))
    assert_as_on_the_cpu(ragged_run(method, "gpu"), lambda: in_process(ragged_run(method, "cpu")))


def models_of_a_round(gpu, strategy, clients, population=FlowerNodes):
    """Return what a round of 10 members copies to the host and the device, and holds there."""
    examples = [(torch.randn(2, 8), torch.arange(2))] * clients
    problem = Problem(nn.Sequential(nn.Linear(8, 100), nn.Linear(100, 2)), examples)
    method = Algorithm(strategy, 1000, 2, 10 / clients, 0)
    sim = prepare(problem, method, Environment(Vmapped(program="direct"), "gpu"), Observation())
    rig = Rig(replace(sim, train=None), 2, population=population)
    with rig.grid.use_run_identity():
        sim = rig.over_nodes()
        state = init_run_state(sim)
        for _ in range(3):
            gpu.reset()
            before = gpu.used
            state, _, _ = run_single_round(sim, state)
    counted = gpu.count["to host bytes"], gpu.count["to device bytes"], gpu.peak - before
    return [count / sim.start.nbytes for count in counted]


def test_only_the_states_of_the_cohort_move(gpu):
    few, many = (models_of_a_round(gpu, strategies.scaffold(period=1), K) for K in (20, 200))
    # A member's state and its upload of two vectors, and a few for the broadcast.
    assert max(many[:2]) < 10 * 3 + 10
    # Among many clients, most members begin with the initial state, which is on the device.
    assert many[0] == pytest.approx(few[0], abs=1) and many[1] <= few[1]
    assert many[2] < 1.5 * few[2]


@pytest.mark.parametrize(
    "name", quick(NAMES, "vrl_sgd", "qffl", "afl", "hierarchical_fedavg", "double_compression")
)
def test_every_method_on_nodes_that_send_sums(gpu, monkeypatch, name):
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    sim, on_cpu = (ragged_run(strategy_of(name), device) for device in ("gpu", "cpu"))
    assert_as_on_the_cpu(sim, lambda: in_process(on_cpu), SummingNodes)


@pytest.mark.parametrize("line", quick(OPTIONS, "model.batch_norm=true"))
def test_every_option_on_nodes_that_send_sums(gpu, monkeypatch, line, here):
    if line == "model=causal_lm":
        pytest.importorskip("peft")
        write_language_model(here)
    write_synthetic_data_files(here)
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    expected = in_process(option_run(line, "cpu"))
    assert_as_on_the_cpu(option_run(line, "gpu"), lambda: expected, SummingNodes)


def test_a_node_that_sends_sums_moves_one_model_each_way(gpu, monkeypatch):
    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 10)
    method = strategies.fedavg(period=1)
    each, summed = (models_of_a_round(gpu, method, 20, one) for one in (FlowerNodes, SummingNodes))
    # The server sends one broadcast, and each of the two nodes one sum.
    assert summed[:2] == pytest.approx([3, 4], abs=0.9) and min(each[:2]) > 10


def test_a_node_trains_its_clients_on_lanes(gpu):
    def train(lanes):
        runtime = Vmapped(1, program="recorded", lanes=lanes)
        method = strategy_of("vrl_sgd")
        sim = ragged.simulation(method, runtime, rounds=3, dtype=torch.float32, device="gpu")
        return Rig(sim, 1).run()[1].server.anchor.cpu(), sim.runner.about

    (alone, _), (together, execution) = train(1), train(3)
    assert "on 3 lanes" in execution and together.equal(alone)
