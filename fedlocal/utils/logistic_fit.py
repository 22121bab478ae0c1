"""Logistic regression by Newton's method, using only sums over the examples."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import FloatArray

# Iteration stops once the predicted likelihood gain is below `MIN_GAIN`. A coefficient without a
# finite estimate then still grows by about 1 per step, while the others have converged.
MAX_NEWTON_STEPS = 100
MIN_GAIN = 1e-8
DIVERGING_STEP_SIZE = 1e-2


class LikelihoodSums(NamedTuple):
    """The sums over examples that a Newton step of logistic regression needs.

    Attributes:
        likelihood: The log-likelihood.
        gradient: Gradient of the log-likelihood, [d].
        information: The Fisher information matrix, [d, d].
    """

    likelihood: float
    gradient: FloatArray
    information: FloatArray


class LogisticFit(NamedTuple):
    """A fitted logistic regression.

    Attributes:
        coefficients: Maximum-likelihood estimates, [d].
        covariance: Covariance of the estimates, [d, d].
        separating: Whether each coefficient has no finite estimate, due to separation, [d].
    """

    coefficients: FloatArray
    covariance: FloatArray
    separating: NDArray[np.bool_]


def sigmoid(logits: FloatArray) -> FloatArray:
    """Return the logistic function of each value."""
    return np.exp(-np.logaddexp(0, -logits))


def compute_residuals(logits: FloatArray, y: NDArray[np.integer]) -> FloatArray:
    """Return y - sigmoid(logits) for 0/1 labels, accurately even for probabilities near 1."""
    return np.where(y == 1, sigmoid(-logits), -sigmoid(logits))


def compute_likelihood_sums(
    x: FloatArray, y: NDArray[np.integer], coefficients: FloatArray
) -> LikelihoodSums:
    """Return a logistic regression's log-likelihood, gradient and Fisher information.

    All three are evaluated at `coefficients` [d], and summed over the examples with the features
    `x` [n, d] and the 0/1 labels `y` [n].
    """
    logits = x @ coefficients
    weights = sigmoid(logits) * sigmoid(-logits)
    likelihood = -float(np.logaddexp(0, np.where(y == 1, -logits, logits)).sum())
    return LikelihoodSums(likelihood, x.T @ compute_residuals(logits, y), (x.T * weights) @ x)


def fit_logistic_by_newton(
    compute_sums: Callable[[FloatArray], LikelihoodSums], num_coefficients: int
) -> LogisticFit:
    """Fit a logistic regression by Newton's method; return the coefficients and their covariance.

    The features must be linearly independent, and scaled to a magnitude of about 1.
    `compute_sums` returns the sums over all examples at some coefficients.

    >>> x, y = np.ones((4, 1)), np.array([0, 1, 1, 1])
    >>> fit = fit_logistic_by_newton(lambda at: compute_likelihood_sums(x, y, at), 1)
    >>> float(np.exp(fit.coefficients[0]).round(9))
    3.0
    """
    coefficients = step = np.zeros(num_coefficients)
    current = compute_sums(coefficients)
    for _ in range(MAX_NEWTON_STEPS):
        step = np.linalg.lstsq(current.information, current.gradient, rcond=1e-15)[0]
        gain = float(step @ current.gradient)
        # A whole step may overshoot where inputs have outliers.
        for step_scale in 0.5 ** np.arange(30):
            candidate = compute_sums(coefficients + step_scale * step)
            if candidate.likelihood >= current.likelihood - 1e-12 * abs(current.likelihood):
                coefficients = coefficients + step_scale * step
                current = candidate
                break
        if gain < MIN_GAIN:
            break
    # No coefficient is determined once every example is certain.
    separating = (np.abs(step) > DIVERGING_STEP_SIZE) | (current.likelihood > -1e-3)
    return LogisticFit(
        coefficients, np.linalg.pinv(current.information, rcond=1e-15).astype(float), separating
    )
