"""The server steps of Flower's FedNova, and of Google Research's FedAdam and FedYogi."""

from contextlib import nullcontext

import numpy as np
import pytest

from strategies import fedadam, fednova, fedopt, fedyogi
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import distance, repeated_rows, simulate

PROBLEM = repeated_rows()


@pytest.mark.extended
@pytest.mark.parametrize("cohort", [nullcontext, as_if_large])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_flowers_fednova_has_weights_that_sum_to_one(cohort, momentum):
    strategy = fednova(0.01, epochs=1, momentum=momentum, form="flower")
    with cohort():
        result = simulate(PROBLEM, strategy, 4, batch_size=1)
    x = PROBLEM.start
    for _ in range(4):
        ends, weights = [], []
        for gradient, size in zip(PROBLEM.gradients, PROBLEM.sizes, strict=True):
            y, velocity = x, 0
            for _ in range(size):
                velocity = momentum * velocity + gradient(y)
                y = y - 0.01 * velocity
            ends.append(y)
            weights.append(size / sum((size - h) * momentum**h for h in range(size)))
        x = np.average(ends, axis=0, weights=weights)
    assert distance(result.params, x) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("method", [fedadam, fedyogi])
def test_bias_correction_scales_the_learning_rate(method):
    strategy = method(0.05, 1, 0.03, 0.9, 0.999, 1e-4, 0.0, bias_correction=True)
    x, m, v = PROBLEM.start, 0, 0
    for t in range(1, 13):
        g = 0.05 * PROBLEM.by_examples @ [gradient(x) for gradient in PROBLEM.gradients]
        m = 0.9 * m + 0.1 * g
        v = v + 0.001 * (g**2 - v if method is fedadam else np.sign(g**2 - v) * g**2)
        x = x - 0.03 * np.sqrt(1 - 0.999**t) / (1 - 0.9**t) * m / (np.sqrt(v) + 1e-4)
    assert distance(simulate(PROBLEM, strategy, 12).params, x) < 1e-12


def test_an_unknown_form_is_refused_and_an_unused_correction_warns():
    with pytest.raises(ValueError, match="form must be paper or flower, got 'code'"):
        fednova(form="code")  # type: ignore[arg-type]
    with pytest.warns(UserWarning, match="bias_correction has no effect with optimizer=adagrad"):
        assert fedopt(optimiser="adagrad", bias_correction=True) == fedopt(optimiser="adagrad")
