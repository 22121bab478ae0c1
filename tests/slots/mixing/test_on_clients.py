"""Rules on the clients equal their forms on the server, which are tested against oracles."""

from dataclasses import replace
from functools import partial

import pytest

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.compress import PowerSGD, RandomK, TopK
from strategies import beer, moniqua, noloco
from tests.support.problems.least_squares import distance, simulate
from tests.support.strategies.decentralized import PROBLEM, RATE, ROUNDS, from_the_minimum, sent

pytestmark = pytest.mark.extended

METHODS = {
    "beer": partial(beer, RATE, gossip_step=0.4),
    "beer with momentum": partial(beer, RATE, uplink=TopK(0.4), momentum=0.5, weight_decay=0.1),
    "beer with layers": partial(beer, RATE, uplink=PowerSGD(1)),
    "moniqua": partial(moniqua, RATE, bits=6, gossip_step=0.8),
    "moniqua in pairs": partial(moniqua, 0.02, "random_pairs", theta=4.0, bits=2),
    "noloco": partial(noloco, 0.03, 4, 0.6, 0.5, 0.8, seed=3),
}


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("name", METHODS)
def test_both_forms_reach_the_same_models(name, runtime):
    expected = simulate(PROBLEM, METHODS[name](), ROUNDS)
    result = simulate(PROBLEM, METHODS[name](on_clients=True), ROUNDS, runtime=runtime)
    assert distance(result.client_params, expected.client_params) < 1e-12
    assert distance(result.params, expected.params) < 1e-12


@pytest.mark.parametrize(("method", "flag_bytes"), [(beer, 0), (moniqua, 0), (noloco, 1)])
def test_the_ledger_counts_the_same_messages(method, flag_bytes):
    expected = [length + flag_bytes if length else 0 for length in sent(method())]
    assert sent(method(on_clients=True)) == expected


@pytest.mark.slow
def test_a_random_compressor_reaches_the_minimum():
    assert from_the_minimum(beer(0.05, "ring", 0.6, RandomK(0.5), on_clients=True), 600) < 1e-6


def test_a_small_theta_gets_a_warning():
    with pytest.warns(UserWarning, match="more than half of theta=0.01"):
        simulate(PROBLEM, moniqua(theta=0.01, on_clients=True), 2)


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("attack=sign_flip", "Use attack=label_flip"),
        ("guard.factor=10", "does not support guard.factor"),
        ("diagnostics=true", "the diagnostic drift_norm, the diagnostic update_cosine"),
        ("strategy.rounding=nearest", "needs rounding=stochastic"),
        ("strategy.on_clients=yes", "true or false"),
    ],
)
def test_unsupported_settings_are_refused(override, message):
    line = f"dataset=synthetic strategy=moniqua strategy.on_clients=true {override}"
    with pytest.raises(ConfigError, match=message):
        build(compose(line).cfg)


def test_another_uplink_is_refused():
    with pytest.raises(ValueError, match="does not support another uplink"):
        simulate(PROBLEM, replace(noloco(on_clients=True), uplink=TopK(0.5)), 1)


@pytest.mark.parametrize("method", [beer, moniqua, partial(noloco, period=1)])
def test_a_gradient_that_is_not_finite_ends_the_last_round_as_diverged(method):
    def root_of_zero(output, target):
        return (0 * output).sum().sqrt()

    assert simulate(PROBLEM, method(on_clients=True), 1, loss=root_of_zero).divergence
