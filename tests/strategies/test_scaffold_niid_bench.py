"""NIID-Bench's SCAFFOLD, which corrects the model after the optimizer's step."""

from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest

from fedlocal.flower.user_app.strategy_checks import check_supports_user_loop
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.period import Epochs
from tests.support.choices import every_pair
from tests.support.equal_weights import scaffold
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import RUNTIMES, distance, repeated_rows, simulate

PROBLEM = repeated_rows()


def compute_reference(cohorts, mu):
    x, own = PROBLEM.start, np.zeros((5, len(PROBLEM.start)))
    for cohort in cohorts:
        c, ends = own.mean(0), []
        for i in cohort:
            y, velocity = x, 0
            for _ in range(PROBLEM.sizes[i]):
                velocity = 0.9 * velocity + PROBLEM.gradients[i](y) + 0.1 * y + mu * (y - x)
                y = y - 0.01 * velocity - 0.01 * (c - own[i])
            own[i] += (x - y) / (0.01 * PROBLEM.sizes[i]) - c
            ends.append(y)
        x = np.average(ends, axis=0, weights=PROBLEM.by_examples[cohort])
    return x


@pytest.mark.extended
@every_pair
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("participation", [1.0, 0.4])
@pytest.mark.parametrize("cohort", [nullcontext, as_if_large])
@pytest.mark.parametrize("mu", [0.0, 0.3])
def test_follows_the_reference(runtime, participation, cohort, mu):
    strategy = scaffold(
        0.01, Epochs(1), momentum=0.9, weight_decay=0.1, weights="examples", form="niid_bench"
    )
    if mu:
        strategy = replace(strategy, correction=Chain(Proximal(mu), strategy.correction))
    options = {"batch_size": 1, "participation": participation, "runtime": runtime}
    with cohort():
        result = simulate(PROBLEM, strategy, 6, **options)
    cohorts = [record.clients for record in result.ledger.records]
    assert distance(result.params, compute_reference(cohorts, mu)) < 1e-12


def test_an_unknown_form_is_refused_and_option_one_warns():
    with pytest.raises(ValueError, match="form must be paper or niid_bench, got 'flower'"):
        scaffold(form="flower")  # type: ignore[arg-type]
    with pytest.warns(UserWarning, match="form=niid_bench has no effect with option=I"):
        assert scaffold(option="I", form="niid_bench") == scaffold(option="I")


def test_a_users_own_flower_app_is_refused():
    with pytest.raises(ValueError, match="moves the model after each step"):
        check_supports_user_loop(scaffold(form="niid_bench"))
