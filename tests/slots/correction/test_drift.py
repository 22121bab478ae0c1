from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch

from fedlocal.slots import ParamSpec
from fedlocal.slots.compress import ErrorFeedback, ScaledSign, TopK
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.correction.drift import find_damped_form
from strategies.scaffold import ControlVariates
from strategies.vrl_sgd import DriftCorrection
from tests.oracles.compressors import top_k
from tests.oracles.scaffold import compressed_scaffold
from tests.support.equal_weights import scaffold, vrl_sgd
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import distance, least_squares, simulate

PROBLEM = least_squares(dim=10)
SPEC = ParamSpec(("weight",), ((1, 10),))
SPARSE = ErrorFeedback(TopK(0.2))


class OwnDrift(DriftCorrection):
    pass


class OwnVariates(ControlVariates):
    pass


def get_rate(strategy):
    return find_damped_form(strategy.bind(SPEC).correction).applied_rate


@pytest.mark.parametrize(
    "strategy",
    [
        vrl_sgd(),
        replace(vrl_sgd(), correction=Chain(Proximal(0.1), DriftCorrection())),
        scaffold(),
        scaffold(weights="examples"),
        scaffold(form="niid_bench"),
    ],
)
def test_the_default_rate_follows_the_last_uplink(strategy):
    sparse = replace(strategy, uplink=SPARSE)
    assert get_rate(sparse) == 0.2
    signs = replace(sparse.bind(SPEC), uplink=ErrorFeedback(ScaledSign()))
    assert signs.bind(SPEC).correction == strategy.correction


@pytest.mark.parametrize("build", [vrl_sgd, scaffold])
@pytest.mark.parametrize("rate", [0.5, 1])
def test_a_stated_rate_stays(build, rate):
    assert get_rate(replace(build(drift_rate=rate), uplink=SPARSE)) == rate


@pytest.mark.parametrize(("build", "own"), [(vrl_sgd, OwnDrift), (scaffold, OwnVariates)])
def test_a_rate_of_one_has_the_bits_of_a_users_subclass(build, own):
    stated = replace(build(0.05, 2, weights="uniform", drift_rate=1), uplink=SPARSE)
    subclassed = replace(stated, correction=own())
    assert torch.equal(simulate(PROBLEM, stated, 4).params, simulate(PROBLEM, subclassed, 4).params)


@pytest.mark.parametrize(("build", "own"), [(vrl_sgd, OwnDrift), (scaffold, OwnVariates)])
def test_a_users_subclass_follows_a_stated_rate(build, own):
    stated = replace(build(0.05, 2, weights="uniform", drift_rate=0.5), uplink=SPARSE)
    subclassed = replace(stated, correction=own(drift_rate=0.5))
    assert torch.equal(simulate(PROBLEM, stated, 4).params, simulate(PROBLEM, subclassed, 4).params)


@pytest.mark.parametrize("rate", [0, -0.1, 1.5, float("nan"), "auto"])
def test_an_invalid_rate_is_refused(rate):
    with pytest.raises(ValueError, match="drift_rate must be"):
        vrl_sgd(drift_rate=rate)


def test_option_one_takes_no_rate():
    with pytest.warns(UserWarning, match="drift_rate=0.5 has no effect with option=I"):
        strategy = replace(scaffold(option="I", drift_rate=0.5), uplink=SPARSE)
    assert strategy.bind(SPEC).correction == scaffold(option="I").correction


@pytest.mark.extended
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("options", [{}, {"weights": "examples"}, {"form": "niid_bench"}], ids=str)
def test_scaffold_follows_the_oracle(options, is_large):
    strategy = replace(scaffold(0.05, 2, **options), uplink=SPARSE)
    with as_if_large() if is_large else nullcontext():
        result = simulate(PROBLEM, strategy, 5, participation=0.6)
    cohorts = [record.clients for record in result.ledger.records]
    p = PROBLEM.by_examples if "weights" in options else PROBLEM.uniform
    x = compressed_scaffold(PROBLEM.gradients, PROBLEM.start, 0.05, 2, cohorts, top_k(0.2), 0.2, p)
    assert distance(result.params, x) < 1e-12
