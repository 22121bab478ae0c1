"""SCAFFOLD with clients weighted by their numbers of examples."""

from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest

from fedlocal import Clock, Deadline
from fedlocal.flower.user_app.strategy_checks import check_supports_user_loop
from fedlocal.rounds.cohorts.memory_needs import list_components_needing_each_update
from fedlocal.slots.correction import Chain, Proximal
from fedlocal.slots.mixing import Median, WeightedMean
from fedlocal.slots.period import Epochs
from fedlocal.slots.sampling import Importance
from tests.support.choices import every_pair
from tests.support.equal_weights import scaffold
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import distance, least_squares, repeated_rows, simulate

PROBLEM = least_squares()


def reference(problem, lr, steps, cohorts, option, server_lr=1.0):
    """Return x, c and the c_i; c is computed from all c_i in every round."""
    x, shares = problem.start, problem.by_examples
    own = np.zeros((len(shares), len(x)))
    for cohort in cohorts:
        c, moves = shares @ own, []
        for i in cohort:
            y, gradients = x, []
            for _ in range(steps[i]):
                gradients.append(problem.gradients[i](y))
                y = y - lr * (gradients[-1] - own[i] + c)
            own[i] = gradients[0] if option == "I" else np.mean(gradients, axis=0)
            moves.append(y - x)
        x = x + server_lr * np.average(moves, axis=0, weights=shares[cohort])
    return x, shares @ own, own


@pytest.mark.extended
@every_pair
@pytest.mark.parametrize("option", ["I", "II"])
@pytest.mark.parametrize("participation", [1.0, 0.4])
@pytest.mark.parametrize("cohort", [nullcontext, as_if_large])
def test_follows_the_reference_with_unequal_steps(option, participation, cohort):
    problem = repeated_rows()
    strategy = scaffold(0.01, Epochs(1), 0.7, option, weights="examples")
    assert list_components_needing_each_update(strategy) == []
    with cohort():
        result = simulate(problem, strategy, 6, batch_size=1, participation=participation)
    cohorts = [record.clients for record in result.ledger.records]
    x, c, own = reference(problem, 0.01, problem.sizes, cohorts, option, 0.7)
    assert distance(result.params, x) < 1e-12
    assert distance(result.server_state.correction.mean, c) < 1e-12
    assert distance(result.client_states.correction.own, own) < 1e-12


def test_full_participation_equals_flambys_form():
    x, shifts = PROBLEM.start, np.zeros((5, len(PROBLEM.start)))
    for _ in range(6):
        ends = np.tile(x, (5, 1))
        for _ in range(4):
            gradients = [gradient(y) for gradient, y in zip(PROBLEM.gradients, ends, strict=True)]
            ends = ends - 0.05 * (np.array(gradients) - shifts)
        x = PROBLEM.by_examples @ ends
        shifts += (x - ends) / (0.05 * 4)
    assert distance(simulate(PROBLEM, scaffold(0.05, 4, weights="examples"), 6).params, x) < 1e-12


def test_c_stays_the_weighted_mean_in_a_chain():
    strategy = scaffold(0.05, 3, weights="examples")
    strategy = replace(strategy, correction=Chain(Proximal(0.1), strategy.correction))
    result = simulate(PROBLEM, strategy, 4, participation=0.4)
    own, c = result.client_states.correction[1].own, result.server_state.correction[1].mean
    assert distance(PROBLEM.by_examples @ own.numpy(), c) < 1e-12


def test_c_stays_the_weighted_mean_if_a_client_misses_the_deadline():
    # Only the client with 11 examples is late.
    clock, deadline = Clock("constant", 0.01, 0.0, float("inf")), Deadline(0.1, "drop")
    strategy = scaffold(0.01, Epochs(1), weights="examples")
    result = simulate(repeated_rows(), strategy, 3, batch_size=1, clock=clock, deadline=deadline)
    x, c, _ = reference(repeated_rows(), 0.01, PROBLEM.sizes, [[0, 1, 2, 4]] * 3, "II")
    assert distance(result.params, x) < 1e-12
    assert distance(result.server_state.correction.mean, c) < 1e-12


@pytest.mark.parametrize(
    ("slot", "part"),
    [("mixing", WeightedMean()), ("mixing", Median()), ("sampling", Importance())],
)
def test_other_weights_are_refused(slot, part):
    with pytest.raises(ValueError, match=f"weighted by examples; {slot}=.* strategy.weights=unif"):
        replace(scaffold(weights="examples"), **{slot: part})


def test_unknown_weights_and_a_users_own_flower_app_are_refused():
    with pytest.raises(ValueError, match="must be uniform, examples or batch_size, got 'size'"):
        scaffold(weights="size")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="needs the numbers of examples of all clients"):
        check_supports_user_loop(scaffold(weights="examples"))
