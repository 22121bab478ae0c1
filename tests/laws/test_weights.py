"""Unstated client weights are by examples, and every weighted method minimizes that objective."""

from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest

import fedlocal
import strategies
from fedlocal.builders.run import build
from fedlocal.slots import Correction, Guarantee, Strategy
from fedlocal.slots.compress import Identity, TopK
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import Median, WeightedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.sampling import Importance
from strategies.scaffold import ControlVariates
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies_in_conf import NAMES, composed, options_of, strategy_of

pytestmark = pytest.mark.extended

WEIGHTED = [name for name in NAMES if "weights" in options_of(name)]
# These settings leave mini-batch SGD of each method, if its rounds have one step.
PLAIN = {
    "bmuf": ["strategy.block_momentum=0"],
    "double_compression": ["uplink=identity", "downlink=identity"],
    "double_squeeze": ["uplink=identity", "downlink=identity"],
    "diana": ["uplink=identity"],
    "ef21": ["uplink=identity"],
    "ef21_bc": ["uplink=identity", "downlink=identity"],
    "ef_sign_sgd": ["uplink=identity"],
    "fedacg": ["strategy.server_momentum=0"],
    "fedavgm": ["strategy.beta1=0"],
    "fedcm": ["strategy.alpha=1"],
    "fedopt": ["strategy.optimiser=sgd", "strategy.beta1=0"],
    "fedsam": ["strategy.rho=0"],
    "mime": ["strategy.momentum=0", "strategy.lite=true"],
    "qsparse_local_sgd": ["uplink=identity"],
    "scallion": ["uplink=identity"],
    "slowmo": ["strategy.slow_momentum=0"],
} | dict.fromkeys(
    """
    adacomm fedavg fedlin fednova fedprox fedvarp local_sgd mifa minibatch_sgd post_local_sgd
    scaffnew scaffold vrl_sgd
    """.split(),
    (),
)


@pytest.mark.parametrize("name", sorted(PLAIN))
def test_methods_tie_with_pooled_sgd_at_one_local_step(name, summary):
    common = "H=1", "steps=4", "rounds=4", "dtype=float64", "evaluate.every=4"
    found = summary(f"strategy={name}", *PLAIN[name], *common)
    pooled = summary("strategy=pooled", *common, name="pooled")
    assert max(found["client_weights"]) > 1.5 * min(found["client_weights"])
    assert found["protocol"]["weights"] == "examples"
    assert found["test_loss"] == pytest.approx(pooled["test_loss"], rel=1e-12)


def test_no_strategy_has_another_default():
    defaults = {options_of(name)["weights"] for name in WEIGHTED}
    assert defaults <= {None, "examples"}


def test_only_these_strategies_lack_the_setting():
    lacking = """
        ad_psgd afl anytime_minibatch async_diloco beer choco_sgd cooperative_sgd d2 d_pasgd d_psgd
        decoupled_diloco dynamic_averaging fedasync fedbuff halos k_gt local_only moniqua noloco
        qffl qg_dsgdm relay_sgd sgp sign_sgd slowmo_sgp sparq_sgd squarm_sgd
    """
    assert [name for name in NAMES if "weights" not in options_of(name)] == lacking.split()


PROBLEM = least_squares()
# Settings without random draws, which would differ between the copies of a client.
SYNCHRONOUS = {
    "adamw": partial(strategies.adamw, 0.05),
    "cocod_sgd": partial(strategies.cocod_sgd, 0.05, 3),
    "cser": partial(strategies.cser, 0.05, 2, 2, TopK(0.3), TopK(0.6)),
    "demo": partial(strategies.demo, 0.05, uplink=TopK(0.5)),
    "diana": partial(strategies.diana, 0.05, Identity(), 0.5),
    "eager_diloco": partial(strategies.eager_diloco, 0.05, 3),
    "ef21": partial(strategies.ef21, 0.05, TopK(0.3)),
    "ef21_bc": partial(strategies.ef21_bc, 0.05, TopK(0.3), TopK(0.5)),
    "feddyn": partial(strategies.feddyn, 0.05, 3),
    "fedsmoo": partial(strategies.fedsmoo, 0.05, 3),
    "fedspeed": partial(strategies.fedspeed, 0.05, 3, weight_decay=0.1),
    "fedvarp": partial(strategies.fedvarp, 0.05, 3),
    "marina": partial(strategies.marina, 0.05, Identity(), 0.5),
    "mifa": partial(strategies.mifa, 0.05, 3),
    "overlap_local_sgd": partial(strategies.overlap_local_sgd, 0.05, 3, momentum=0.5),
    "scaffold": partial(strategies.scaffold, 0.05, 3),
    "scallion": partial(strategies.scallion, 0.05, 3, Identity(), 0.5),
    "sparta": partial(strategies.sparta, 0.05, 2, 0.4),
    "vrl_sgd": partial(strategies.vrl_sgd, 0.05, 3),
}


# An eager client counts its own update earlier than that of its copy.
@pytest.mark.parametrize("name", sorted(SYNCHRONOUS.keys() - {"eager_diloco"}))
def test_a_client_with_m_times_the_examples_counts_like_m_equal_clients(name):
    base, copies = least_squares((6, 6, 6)), (1, 3, 2)
    larger, more = {}, {}
    for field in ("features", "targets"):
        pairs = [*zip(getattr(base, field), copies, strict=True)]
        larger[field] = tuple(np.tile(rows, (count, 1)) for rows, count in pairs)
        more[field] = tuple(rows for rows, count in pairs for _ in range(count))
    weighted = simulate(replace(base, **larger), SYNCHRONOUS[name](), 8)
    equal = simulate(replace(base, **more), SYNCHRONOUS[name](weights="uniform"), 8)
    assert distance(weighted.params, equal.params) < 1e-11


@pytest.mark.parametrize("name", ["feddyn", "fedvarp", "mifa", "scaffold", "scallion"])
def test_sampled_clients_reach_the_minimum_over_all_examples(name):
    problem = least_squares((6, 30, 10, 14), dim=2)
    features, targets = np.vstack(problem.features), np.vstack(problem.targets)
    minimum = np.linalg.lstsq(features, targets[:, 0])[0]
    # FedVARP and MIFA do not correct the drift of several steps.
    settings = {"alpha": 2.0} if name == "feddyn" else {"period": 1}
    strategy = getattr(strategies, name)(0.1, **settings)
    result = simulate(problem, strategy, 400, participation=0.5)
    assert distance(result.params, minimum) < 1e-5


def descend(models):
    """Take three steps on each client; `models` is [K, P]."""
    for _ in range(3):
        pairs = zip(PROBLEM.gradients, models, strict=True)
        models = models - 0.05 * np.array([gradient(x) for gradient, x in pairs])
    return models


def test_the_center_of_easgd_moves_toward_the_weighted_mean():
    center, models = PROBLEM.start, np.tile(PROBLEM.start, (5, 1))
    for _ in range(6):
        models = descend(models)
        gaps = models - center
        center, models = center + 5 * 0.1 * PROBLEM.by_examples @ gaps, models - 0.1 * gaps
    assert distance(simulate(PROBLEM, strategies.easgd(0.05, 3, 0.1), 6).params, center) < 1e-12


def test_an_arrival_counts_with_its_clients_share_of_the_examples():
    updates = descend(np.tile(PROBLEM.start, (5, 1))) - PROBLEM.start
    result = simulate(PROBLEM, strategies.async_local_sgd(0.05, 3), 1)
    assert distance(result.params, PROBLEM.start + PROBLEM.by_examples @ updates) < 1e-12


def test_an_eager_client_adds_its_weighted_update_to_the_earlier_ones_of_the_others():
    plain = strategies.eager_diloco(0.05, 3, outer_lr=1.0, outer_momentum=0.0)
    shares = PROBLEM.by_examples[:, None]
    models, before = np.tile(PROBLEM.start, (5, 1)), np.zeros((5, 7))
    for _ in range(4):
        trained = descend(models)
        updates = shares * (trained - models)
        models, before = models + updates + before.sum(0) - before, updates
    result = simulate(PROBLEM, replace(plain, inner=SGD(0.05)), 4)
    assert distance(result.params, (shares * models).sum(0)) < 1e-12


def test_a_users_strategy_and_method_are_weighted_by_examples():
    gradient = PROBLEM.by_examples @ [one(PROBLEM.start) for one in PROBLEM.gradients]
    for own in (Strategy(SGD(0.05), ConstantPeriod(1)), fedlocal.Method(lr=0.05, period=1)):
        found = simulate(PROBLEM, own, 1).model[0].weight.detach()[0]
        assert distance(found, PROBLEM.start - 0.05 * gradient) < 1e-12


@dataclass(frozen=True)
class NeedsEqual(Correction):
    requires = frozenset({Guarantee.EQUAL_WEIGHTS})

    def correct(self, grad, x, state, view):
        return grad


@dataclass(frozen=True)
class OwnVariates(ControlVariates):
    """The weighted form of its base class would lack this class's code."""


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (partial(strategies.local_sgd, average_shift=1), {}),
        (strategies.fedavg, {"correction": NeedsEqual()}),
        (strategies.scaffold, {"correction": OwnVariates()}),
        (strategies.scaffold, {"sampling": Importance()}),
        (strategies.scaffold, {"mixing": Median()}),
    ],
)
def test_unstated_weights_are_equal_where_a_setting_needs_that(make, change):
    assert replace(make(), **change).fill_weights() == replace(make(weights="uniform"), **change)
    with pytest.raises(ValueError, match="needs"):
        replace(make(weights="examples"), **change)


@pytest.mark.parametrize("name", [name for name in WEIGHTED if not options_of(name)["weights"]])
def test_filled_weights_equal_stated_ones(name):
    for weights in ("examples", "uniform"):
        stated = strategy_of(name, f"strategy.weights={weights}")
        assert strategy_of(name).fill_weights(weights) == stated
        assert stated.fill_weights("batch_size") is stated


@pytest.mark.parametrize("name", ["scaffold", "feddyn", "local_sgd"])
def test_a_private_mean_takes_the_place_of_unstated_weights(name, summary):
    pytest.importorskip("dp_accounting")
    common = f"strategy={name}", "rounds=2", "privacy=client", "privacy.seed=0"
    unstated, equal = summary(*common), summary(*common, "strategy.weights=uniform", name="equal")
    assert unstated["params_sha256"] == equal["params_sha256"]


def test_a_mean_without_stated_weights_suits_a_method():
    method = fedlocal.Method(lr=0.05, period=1)
    results = (simulate(PROBLEM, method, 1, mixing=one) for one in (None, WeightedMean()))
    assert len({result.history[-1]["train_loss"] for result in results}) == 1


@pytest.mark.parametrize(("period", "weights"), [(1, "uniform"), (2, "examples")])
def test_a_secure_sum_of_signs_has_equal_weights(period, weights):
    pytest.importorskip("flwr")
    secure = "runtime=flower", "runtime.secure_aggregation=true", "K=4", "rounds=2"
    sim = build(composed("strategy=local_adam", f"H={period}", *secure)).simulation
    assert sim.strategy.mixing.weights == weights
