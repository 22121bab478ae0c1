"""Options that give a method the rule of its paper or of its authors' code."""

import numpy as np
import pytest
import torch

import strategies
from fedlocal.builders.components import build_configured_strategy
from fedlocal.slots import ParamSpec
from fedlocal.slots.compress import DCT, ChunkedTopK, TopK
from fedlocal.slots.inner import StepRate
from strategies import decoupled_diloco
from tests.oracles import authors_rules as oracle
from tests.oracles.compressors import top_k
from tests.support.choices import sample
from tests.support.equal_weights import demo, ef21, ef21_bc, local_adam, sparse_loco
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    simulate,
    two_layers,
)
from tests.support.strategies_in_conf import composed

PROBLEM, LAYERS = least_squares(), two_layers()
G, X0 = PROBLEM.gradients, PROBLEM.start
OPTIONS = {
    "sparse_loco": {"mean_over": "senders"},
    "demo": {"mean_over": "senders"},
    "decoupled_diloco": {"merge": "length_direction"},
    "local_adam": {"bias_correction": False},
    "ef21": {"first_message": "whole"},
    "ef21_bc": {"first_message": "whole"},
}


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("weights", ["uniform", "examples"])
def test_sparse_loco_averages_over_senders(runtime, weights):
    ours = sparse_loco(0.03, 4, uplink=TopK(0.3), weights=weights, mean_over="senders")
    shares = PROBLEM.sizes if weights == "examples" else np.ones(len(G))
    x = oracle.sparse_loco(G, X0, 8, 4, 0.03, 3, shares)
    assert distance(simulate(PROBLEM, ours, 8, runtime=runtime).params, x) < 1e-12


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("chunk", "k"), [(64, 4), (3, 2)])
def test_demo_averages_over_senders(runtime, chunk, k):
    ours = demo(0.05, uplink=DCT(ChunkedTopK(k=k, chunk=chunk), chunk), mean_over="senders")
    x = oracle.demo(LAYERS.gradients, LAYERS.start, 20, 0.05, [(3, 7), (1, 3)], chunk, k)
    assert distance(simulate(LAYERS, ours, 20, runtime=runtime).params, x) < 1e-12


def test_demo_finds_the_senders_of_a_full_chunk_in_float32():
    link = DCT(ChunkedTopK(k=32)).bind(ParamSpec(("weight",), ((64, 64),)))
    vectors = torch.randn(20, 4096, generator=torch.Generator().manual_seed(0))
    for vector in vectors * torch.logspace(-6, 2, 20)[:, None]:
        message, _ = link.encode(vector, (), vector[:0])
        sent = link.compressor.decode(message, vector[:0], 4096)
        found = link.recover_coefficients(link.decode(message, vector[:0], 4096))
        assert torch.equal(found != 0, sent != 0)


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_decoupled_diloco_merges_length_and_direction(runtime):
    ours = decoupled_diloco(0.03, 6, 2, 0, len(G), merge="length_direction")
    halves = [[0, 1, 2, 3], [4, 5, 6]]
    x = oracle.decoupled_diloco(G, X0, 8, 3, 0.03, halves, np.square(PROBLEM.sizes))
    assert distance(simulate(PROBLEM, ours, 8, runtime=runtime).params, x) < 1e-12


def test_decoupled_diloco_averages_embeddings_plainly():
    spec = ParamSpec(("table", "weight"), ((2, 2), (3,)), embeddings=("table",))
    mixing = decoupled_diloco(merge="length_direction").mixing.bind(spec)
    updates, weights = np.random.default_rng(0).normal(size=(3, 7)), np.array([0.2, 0.3, 0.5])
    merged = mixing._merge_updates(torch.tensor(updates), torch.tensor(weights))  # type: ignore[attr-defined]
    expected = [*weights @ updates[:, :4], *oracle.length_and_direction(updates[:, 4:], weights)]
    assert distance(merged, np.array(expected)) < 1e-15


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_local_adam_without_bias_correction(runtime):
    ours = local_adam(0.05, 4, (0.8, 0.9), 0.1, bias_correction=False)
    x = oracle.local_adam(G, X0, 20, 4, 0.05, (0.8, 0.9), 0.1)
    assert distance(simulate(PROBLEM, ours, 5, runtime=runtime).params, x) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("runtime", sample(RUNTIMES, 2))
def test_ef21_sends_its_first_gradient_whole(runtime):
    rate, rates = StepRate(0.05, {6: 0.3}), [0.05] * 6 + [0.015] * 6
    one_way = ef21(rate, TopK(0.3), first_message="whole")
    both = ef21_bc(rate, TopK(0.3), TopK(0.2), first_message="whole")
    for ours, downlink in ((one_way, lambda v: v), (both, top_k(0.2))):
        x = oracle.ef21(G, X0, rates, top_k(0.3), downlink)
        assert distance(simulate(PROBLEM, ours, 12, runtime=runtime).params, x) < 1e-12


@pytest.mark.extended
def test_the_ledger_counts_the_whole_first_messages():
    whole, compressed = (
        simulate(PROBLEM, ef21_bc(first_message=first), 4).ledger.records
        for first in ("whole", "compressed")
    )
    vector = 8 * len(X0)
    assert whole[0].uplink_bytes[0] > vector > whole[1].uplink_bytes[0]
    # The model and the first estimate.
    assert whole[1].downlink_bytes[0] > 2 * vector > compressed[1].downlink_bytes[0]
    for index in (0, 2, 3):
        assert whole[index].downlink_bytes[0] == compressed[index].downlink_bytes[0]


@pytest.mark.extended
@pytest.mark.parametrize("name", OPTIONS)
def test_an_option_holds_in_large_cohorts(name):
    strategy = getattr(strategies, name)(**OPTIONS[name])
    with as_if_large():
        large = simulate(LAYERS, strategy, 4)
    assert distance(large.params, simulate(LAYERS, strategy, 4).params) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("name", OPTIONS)
def test_the_command_line_has_the_option(name):
    given = [f"strategy.{key}={value}" for key, value in OPTIONS[name].items()]
    period = {"sparse_loco": 15, "decoupled_diloco": 24}.get(name, 20)
    found = build_configured_strategy(composed(f"strategy={name}", f"H={period}", *given))
    default, expected = (getattr(strategies, name)(**options) for options in ({}, OPTIONS[name]))
    kinds = [[type(part) for _, part in each.components()] for each in (found, expected, default)]
    assert kinds[0] == kinds[1] != kinds[2]


@pytest.mark.parametrize("name", sorted(OPTIONS.keys() - {"local_adam"}))
def test_an_unknown_value_is_refused(name):
    ((key, value),) = OPTIONS[name].items()
    with pytest.raises(ValueError, match=f"{key} must be .* or {value}, got 'all'"):
        getattr(strategies, name)(**{key: "all"})


def test_demo_needs_coefficients_for_the_mean_over_senders():
    with pytest.raises(ValueError, match="sends none; use uplink=dct_topk"):
        demo(uplink=TopK(0.1), mean_over="senders")
