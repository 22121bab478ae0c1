"""Every strategy with every feature that it accepts: it converges, or warns before round 1."""

import re
from itertools import product

import pytest

from tests.support.strategies.convergence import FEATURES, ROUNDS, train
from tests.support.strategies_in_conf import NAMES, OF_FEDOPT

pytestmark = pytest.mark.extended

# The manual promises that these reach the exact optimum.
EXACT = "vrl_sgd", "scaffold", "scaffnew", "k_gt", "ef21", "diana"
STRATEGIES = [*NAMES, *OF_FEDOPT]
AMPLIFYING = "sparse_uplink", "unbiased_uplink", "low_rank_uplink"
DOWNLINKS = [one for one in FEATURES if one.endswith("downlink")]
LATE_OR_NOISY = ["sparse_uplink", "sign_uplink", "low_rank_uplink", *DOWNLINKS]
# These diverged before they had a drift rate.
REPAIRED = [*product(["vrl_sgd", "scaffold"], AMPLIFYING)]
UNSTABLE = [
    *product(["scaffnew"], AMPLIFYING),
    *product(["feddyn", "fedspeed", "fedsmoo"], LATE_OR_NOISY),
    *product(["flex_lora"], DOWNLINKS),
    *product(["streaming_diloco", "one_shot"], ["unbiased_downlink"]),
    *product(["fedala"], ["sparse_downlink", "unbiased_downlink", "low_rank_uplink"]),
]
# These warn like others of their kind, but only stall, or diverge only at the full learning rate.
MILDER = [*product(["fedala"], ["sparse_uplink", "unbiased_uplink", "low_rank_downlink"])]


def select_overrides(name, feature):
    """Return a feature's overrides, without error feedback if the strategy refuses that."""
    overrides = FEATURES[feature]
    if feature.endswith("link") and train(name, overrides) is None:
        return f"{overrides} {feature.rpartition('_')[2]}.error_feedback=false"
    return overrides


def always_diverges(name, overrides=""):
    """Return whether a run diverges also at a tenth of the learning rate, which takes longer."""
    return train(name, overrides).diverges and train(name, overrides, 0.1, 4 * ROUNDS).diverges


def reaches_optimum(name, overrides):
    """Return whether the excess loss vanishes, or has no floor in a much longer run."""
    if train(name, overrides).excess[-1] < 1e-10:
        return True
    if "error_feedback=false" not in overrides:
        return train(name, overrides, rounds=5 * ROUNDS).excess[-1] < 1e-10
    # A biased compressor without error feedback drops most of each step, which only slows a run.
    _, earlier, last = train(name, overrides, 4, 5 * ROUNDS).excess
    return last < max(1e-10, earlier / 2)


def assert_as_good_as_alone(name, overrides):
    assert train(name, overrides).excess[-1] < 1e-4 + 2 * train(name).excess[-1]


def list_pair_warnings(outcome):
    return [one for one in outcome.warnings if one.startswith("this method may not converge")]


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_strategy_converges_alone(name):
    assert not always_diverges(name)
    assert name not in EXACT or reaches_optimum(name, "")


@pytest.mark.parametrize(
    ("name", "feature"),
    [
        pair if pair in REPAIRED else pytest.param(*pair, marks=pytest.mark.slow)
        for pair in product(STRATEGIES, FEATURES)
        if pair not in UNSTABLE + MILDER
    ],
)
def test_an_accepted_pair_converges_without_a_warning(name, feature):
    overrides = select_overrides(name, feature)
    if (outcome := train(name, overrides)) is None:
        # FedAvg is the control, so it must accept every feature.
        assert name != "fedavg" and (name, feature) not in REPAIRED
        return
    assert not list_pair_warnings(outcome)
    assert not always_diverges(name, overrides)
    assert name not in EXACT or reaches_optimum(name, overrides)


@pytest.mark.slow
@pytest.mark.parametrize("cast", ["bf16", "fp8", "fp4"])
def test_a_cast_on_the_downlink_of_vrl_sgd_needs_no_error_feedback(cast):
    assert reaches_optimum("vrl_sgd", f"downlink={cast}")


@pytest.mark.parametrize(("name", "feature"), UNSTABLE + MILDER)
def test_an_unstable_pair_warns(name, feature):
    (warning,) = list_pair_warnings(train(name, FEATURES[feature], rounds=3))
    assert f"with {feature.rpartition('_')[2]}=" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("name", "feature"), UNSTABLE)
def test_an_unstable_pair_diverges_and_its_remedies_converge(name, feature):
    overrides = FEATURES[feature]
    outcome = train(name, overrides)
    assert outcome.diverges and not train(name).diverges
    assert always_diverges(name, overrides)
    (warning,) = list_pair_warnings(outcome)
    link, method = re.search(r"use (\S+)(?:, or strategy=(\w+))?$", warning).groups()
    assert_as_good_as_alone(name, link)
    if method:
        assert_as_good_as_alone(method, overrides)
