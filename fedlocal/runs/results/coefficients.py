"""The file coefficients.csv: odds ratios of the logistic regression on all clients' examples.

The regression is fitted to convergence, without a penalty, from sums that each client computes over
its examples.
"""

from collections.abc import Iterator, Sequence
from math import erfc, sqrt
from statistics import NormalDist
from typing import Any, NamedTuple

import numpy as np
import torch

from fedlocal.data.clients.clients import Clients
from fedlocal.data.metadata import MISSING, Term
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.files.run_layout import COEFFICIENTS
from fedlocal.utils.logistic_fit import (
    LikelihoodSums,
    LogisticFit,
    compute_likelihood_sums,
    compute_residuals,
    fit_logistic_by_newton,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

INTERCEPT = Term("(intercept)")
# Half width of a 95 % confidence interval, in standard errors.
Z_95 = NormalDist().inv_cdf(0.975)
# Limits on inputs and on examples x inputs², at which a Newton step takes about a second.
MAX_INPUTS = 1000
MAX_OPERATIONS = 2e10
# Number of examples that are converted to float64 at a time.
BLOCK_SIZE = 1 << 14
# An input is collinear with earlier inputs if its residual has at most this share of its sum of
# squares. Rounding to float32 alone leaves a share of 1e-14.
COLLINEARITY_TOLERANCE = 1e-10
# With fewer groups the sandwich estimate is far too small.
MIN_GROUPS = 30
STATISTIC_COLUMNS = ("odds_ratio", "low", "high", "p", "coefficient", "standard_error")
SEPARATION_NOTE = "separates the classes: no finite estimate"


class DesignMatrix(NamedTuple):
    """The design matrix of a logistic regression on all clients' examples, read in blocks.

    Attributes:
        clients: The clients with their examples.
        columns: Indices of the columns in use: 0 is the intercept, and i + 1 is input i.
    """

    clients: Clients
    columns: list[int]

    def iter_blocks(self) -> Iterator[tuple[IntArray, FloatArray, IntArray]]:
        """Yield blocks of example indices, inputs and labels; a shared example counts once."""
        clients = self.clients
        seen = np.zeros(len(self.clients.x), dtype=bool)
        for client in range(len(clients)):
            indices = np.unique(clients.examples(client))
            indices = indices[~seen[indices]]
            seen[indices] = True
            for rows in np.array_split(indices, 1 + len(indices) // BLOCK_SIZE):
                index = torch.from_numpy(rows)
                x = np.c_[np.ones(len(rows)), clients.x[index].cpu().double().numpy(force=True)]
                yield rows, x[:, self.columns], clients.y[index].numpy(force=True)

    def compute_sums(self, at: FloatArray) -> LikelihoodSums:
        """Return the total log-likelihood, gradient and information matrix at coefficients `at`."""
        total = LikelihoodSums(0.0, 0 * at, np.zeros((len(at), len(at))))
        for _, x, y in self.iter_blocks():
            pairs: Any = zip(total, compute_likelihood_sums(x, y, at), strict=True)
            total = LikelihoodSums(*(subtotal + part for subtotal, part in pairs))
        return total


def fit_coefficient_table(clients: Clients, terms: Sequence[Term]) -> list[dict[str, Any]]:
    """Fit a logistic regression, and return a row of statistics for the intercept and each input.

    Returns no rows, with a warning, if the fit would take too long.

    Coefficients of numeric columns are per unit; categorical levels are compared with the most
    common level.

    The targets are the classes 0 and 1. `terms` has the table column, and the category or scaling,
    behind each input feature.
    """
    if len(terms) > MAX_INPUTS or len(clients.held) * len(terms) ** 2 > MAX_OPERATIONS:
        log.warning(
            "%s is not written: with %d inputs, fitting it would take too long",
            COEFFICIENTS,
            len(terms),
        )
        return []
    terms = [INTERCEPT, *terms]
    # At zero coefficients the information matrix is X'X / 4; row 0 of X'X counts each level.
    gram = (
        DesignMatrix(clients, [*range(len(terms))]).compute_sums(np.zeros(len(terms))).information
    )
    # A categorical column's reference is its most common level, and the level for missing values
    # only if it has no other.
    frequencies = gram[0]
    by_preference = sorted(
        range(len(terms)), key=lambda index: (terms[index].level == MISSING, -frequencies[index])
    )
    references = dict[str, int]()
    for index in by_preference:
        if terms[index].level is not None:
            references.setdefault(terms[index].column, index)
    reported = [index for index in range(len(terms)) if index not in references.values()]
    design = DesignMatrix(clients, _find_non_collinear_columns(gram, reported))
    fit = _unscale_fit(_fit_logistic_regression(design), [terms[index] for index in design.columns])
    num_groups = _count_example_groups(clients)
    rows = []
    for index in reported:
        term = terms[index]
        statistics, note = _summarize_coefficient(fit, design.columns, index, num_groups)
        reference = terms[references[term.column]].level if term.level is not None else None
        labels = {"column": term.column, "level": term.level, "against": reference}
        rows.append(labels | statistics | {"filled": term.filled, "note": note})
    if separating := dict.fromkeys(row["column"] for row in rows if row["note"] == SEPARATION_NOTE):
        log.warning(
            "%s has no odds ratios for columns that separate the classes perfectly: %s",
            COEFFICIENTS,
            ", ".join(separating),
        )
    return rows


def _summarize_coefficient(
    fit: LogisticFit, fitted_columns: list[int], column: int, num_groups: int
) -> tuple[dict[str, Any], str]:
    """Return the odds ratio and related statistics of the design matrix column `column`.

    `fitted_columns` has the column of each coefficient in `fit`. `num_groups` counts the clusters
    of examples, such as patients, and is 0 for independent examples.

    Returns:
        The statistics by name, and a note that explains why some of them are None, or "".
    """
    if column not in fitted_columns:
        return dict.fromkeys(STATISTIC_COLUMNS), "is constant, or collinear with the columns above"
    index = fitted_columns.index(column)
    if fit.separating[index]:
        return dict.fromkeys(STATISTIC_COLUMNS), SEPARATION_NOTE
    # Wald statistics: the odds ratio with its 95 % interval, and the p-value.
    coefficient = fit.coefficients[index]
    error = sqrt(max(fit.covariance[index, index], 0.0))
    with np.errstate(over="ignore"):
        ratios = np.exp(coefficient + Z_95 * error * np.array([0, -1, 1])).tolist()
    p = erfc(abs(coefficient) / error / sqrt(2)) if error else 1.0
    values = [*ratios, p, float(coefficient), error]
    statistics: dict[str, Any] = dict(zip(STATISTIC_COLUMNS, values, strict=True))
    if 0 < num_groups < max(MIN_GROUPS, 2 * len(fitted_columns)):
        undefined = dict.fromkeys(("low", "high", "p", "standard_error"))
        return statistics | undefined, f"{num_groups} groups are too few for a confidence interval"
    return statistics, ""


def _find_non_collinear_columns(gram: FloatArray, candidates: Sequence[int]) -> list[int]:
    """Return the candidate columns of X that are not collinear with earlier candidates.

    `gram` is proportional to X'X for the design matrix X, and `candidates` are column indices.
    """
    residual = gram.copy()
    independent = list[int]()
    for index in candidates:
        if residual[index, index] > COLLINEARITY_TOLERANCE * gram[index, index] > 0:
            independent.append(index)
            residual -= np.outer(residual[index], residual[index]) / residual[index, index]
    return independent


def _count_example_groups(clients: Clients) -> int:
    """Return the number of groups, such as patients, of the training examples.

    Returns 0 if no two examples share a group.
    """
    ties = clients.ties
    count = 0 if ties is None else len(np.unique(ties.groups[clients.held]))
    return count if count < len(clients.held) else 0


def _fit_logistic_regression(design: DesignMatrix) -> LogisticFit:
    """Fit a logistic regression by Newton's method.

    The covariance is cluster-robust if examples belong to groups, such as the visits of a patient.
    """
    fit = fit_logistic_by_newton(design.compute_sums, len(design.columns))
    ties = design.clients.ties
    if ties is None or not (groups := _count_example_groups(design.clients)):
        return fit
    examples = design.clients.held
    size = len(design.columns)
    scores = np.zeros((ties.count, size))
    for rows, x, y in design.iter_blocks():
        residuals = compute_residuals(x @ fit.coefficients, y)
        np.add.at(scores, ties.groups[rows], x * residuals[:, None])
    # The sandwich estimator of Liang and Zeger, with the usual factor for small samples.
    factor = groups / max(1, groups - 1) * (len(examples) - 1) / max(1, len(examples) - size)
    return fit._replace(covariance=factor * fit.covariance @ scores.T @ scores @ fit.covariance)


def _unscale_fit(fit: LogisticFit, terms: Sequence[Term]) -> LogisticFit:
    """Convert coefficients and covariance from standardized features to the original units.

    `terms` has the mean and scale of each fitted feature, with the intercept first.
    """
    transform = np.diag([1 / term.scale for term in terms])
    transform[0] -= [term.mean / term.scale for term in terms]
    separating = (transform != 0) @ fit.separating
    return LogisticFit(
        transform @ fit.coefficients, transform @ fit.covariance @ transform.T, separating
    )
