"""Heterogeneous least squares with a known optimum, for tests at machine precision."""

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_number


def quadratic(
    num_clients: int = 8,
    dim: int = 20,
    examples_per_client: int = 40,
    heterogeneity: float = 1.0,
    condition: float = 10.0,
    seed: int = 0,
    noise: float = 0.0,
) -> Dataset:
    """Generate least-squares data: client i minimizes 0.5 * ||A_i x - b_i||^2 / n_i.

    Every Hessian A_i' A_i / n_i has eigenvalues from 1 / condition to 1, evenly spaced in the
    logarithm, with eigenvectors specific to client i: each objective is 1-smooth and
    (1 / condition)-strongly convex. Client i's minimizer is a common point plus `heterogeneity`
    times a standard normal vector, and reaches loss 0 without `noise`. Use `squared_error` and the
    model `linear` with one output and no bias.

    Args:
        num_clients: Number of clients.
        dim: Number of unknowns.
        examples_per_client: Rows of each A_i, at least `dim`.
        heterogeneity: Standard deviation of a coordinate of the clients' minimizers; 0 makes
            all clients agree.
        condition: Condition number of every Hessian, >= 1.
        seed: Random seed. The same seed gives the same problem.
        noise: Adds noise^2 to the total variance of one example's gradient, at every point. The
            clients' Hessians, full gradients and minimizers do not depend on it. It needs an even
            `examples_per_client` of at least 2 `dim`.

    Returns:
        float64 data, `client_ids` 0..num_clients-1, no test set. `optimum` [dim] is the minimizer
        of the uniform mean of the clients' objectives.

    Raises:
        ValueError: Fewer rows than unknowns, condition < 1, a negative heterogeneity or noise, no
            client, or a number of rows that does not suit `noise`.
    """
    if num_clients < 1 or dim < 1 or examples_per_client < dim:
        raise ValueError(
            "quadratic needs num_clients >= 1 and examples_per_client >= dim >= 1, got "
            f"num_clients={num_clients}, examples_per_client={examples_per_client}, dim={dim}"
        )
    if condition < 1 or heterogeneity < 0:
        raise ValueError(
            "quadratic needs condition >= 1 and heterogeneity >= 0, got "
            f"condition={condition}, heterogeneity={heterogeneity}"
        )
    check_number("dataset.noise", noise, "; 0 adds no noise", least=0)
    if noise and (examples_per_client % 2 or examples_per_client < 2 * dim):
        raise ValueError(
            f"quadratic with noise={noise} has pairs of rows, so it needs an even"
            f" examples_per_client >= 2 dim = {2 * dim}, got {examples_per_client}"
        )
    eigenvalues = np.geomspace(1.0 / condition, 1.0, dim)
    common = np.random.default_rng([seed, 0]).standard_normal(dim)
    designs = []
    targets = []
    for client in range(num_clients):
        # Stream 0 is the common point's; a client's problem does not depend on how many there are.
        rng = np.random.default_rng([seed, 1 + client])
        design = _draw_design_matrix(rng, examples_per_client, eigenvalues)
        minimizer = common + heterogeneity * rng.standard_normal(dim)
        offsets = 0.0
        if noise:
            # Opposite offsets of equal rows cancel in the full gradient, and are uncorrelated with
            # the choice of the row. The rows' mean squared norm is the trace of the Hessian.
            design = _draw_design_with_paired_rows(rng, design)
            offsets = np.resize([noise, -noise], len(design)) / np.sqrt(eigenvalues.sum())
        designs.append(design)
        targets.append(design @ minimizer + offsets)
    hessian = np.mean([a.T @ a for a in designs], axis=0)
    optimum = np.linalg.solve(
        hessian, np.mean([a.T @ b for a, b in zip(designs, targets, strict=True)], axis=0)
    )
    return Dataset(
        "quadratic",
        torch.from_numpy(np.concatenate(designs)),
        torch.from_numpy(np.concatenate(targets)[:, None]),
        x_test=None,
        y_test=None,
        num_classes=None,
        client_ids=np.repeat(np.arange(num_clients), examples_per_client),
        optimum=torch.from_numpy(optimum),
        learnt=(),
        set_aside=(),
    )


def _draw_design_matrix(
    rng: np.random.Generator, num_rows: int, eigenvalues: FloatArray
) -> FloatArray:
    """Draw a random least-squares matrix A, [num_rows, dim], with a given Hessian spectrum.

    The Hessian A.T @ A / num_rows has exactly the `eigenvalues`, [dim].
    """
    dim = len(eigenvalues)
    rows, _ = np.linalg.qr(rng.standard_normal((num_rows, dim)))
    directions, _ = np.linalg.qr(rng.standard_normal((dim, dim)))
    return (rows * np.sqrt(num_rows * eigenvalues)) @ directions.T


def _draw_design_with_paired_rows(rng: np.random.Generator, design: FloatArray) -> FloatArray:
    """Draw a least-squares matrix whose rows come in identical, adjacent pairs.

    The result has the same shape and the same Gram matrix A.T @ A as `design`. Giving the two rows
    of a pair opposite target offsets adds gradient noise without changing the full gradient.
    """
    num_rows, dim = design.shape
    rows, _ = np.linalg.qr(rng.standard_normal((num_rows // 2, dim)))
    _, root = np.linalg.qr(design)
    return np.repeat(rows @ root / np.sqrt(2), 2, axis=0)
