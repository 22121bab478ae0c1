"""Datasets that need no download: least squares, FedProx's Synthetic, and scikit-learn's digits.

`synthetic` generates Synthetic(alpha, beta), whose clients have heavy-tailed sizes:

    T. Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith. Federated Optimization in Heterogeneous
    Networks. MLSys 2020. https://arxiv.org/abs/1812.06127
    Authors' code: https://github.com/litian96/FedProx/tree/master/data

Paper symbol -> name here: n_k -> size, u_k -> model_mean, B_k -> input_mean_mean, v_k ->
input_mean, W_k -> weight, b_k -> bias.

Differences from the authors' code: every client draws from a generator of its own, so that the
first clients stay the same when more are asked for; and a fifth of each client is for testing, as
in the paper, where the code has a tenth.
"""

from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.pixels import Pixels
from fedlocal.data.stratified_split import check_test_fraction, stratified_split
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_number

_NUM_FEATURES = 60
_NUM_CLASSES = 10
# Standard deviation of feature j = 1..60: the covariance is diagonal, j^-1.2.
INPUT_STD = np.arange(1, _NUM_FEATURES + 1) ** -0.6

# Mean and std over all pixels of the 1,797 images, divided by 16. Not per pixel: some are always 0.
_DIGITS_MEAN = 0.3053
_DIGITS_STD = 0.3760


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
        # A_i, [examples_per_client, dim], whose Hessian has exactly these eigenvalues.
        rows, _ = np.linalg.qr(rng.standard_normal((examples_per_client, dim)))
        directions, _ = np.linalg.qr(rng.standard_normal((dim, dim)))
        design = (rows * np.sqrt(examples_per_client * eigenvalues)) @ directions.T
        minimizer = common + heterogeneity * rng.standard_normal(dim)
        offsets = 0.0
        if noise:
            # Draw identical, adjacent pairs of rows with the same Gram matrix A_i' A_i.
            rows, _ = np.linalg.qr(rng.standard_normal((examples_per_client // 2, dim)))
            _, root = np.linalg.qr(design)
            design = np.repeat(rows @ root / np.sqrt(2), 2, axis=0)
            # Opposite offsets of equal rows cancel in the full gradient, and are uncorrelated with
            # the choice of the row. The rows' mean squared norm is the trace of the Hessian.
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


def synthetic(
    num_clients: int = 30,
    alpha: float = 1.0,
    beta: float = 1.0,
    seed: int = 0,
    iid: bool = False,
    test_fraction: float = 0.2,
) -> Dataset:
    """Generate Synthetic(alpha, beta), the federated classification dataset of FedProx.

    Each client labels its Gaussian inputs with its own softmax model. `alpha` sets how much the
    clients' models differ, and `beta` how much their inputs differ. There are 60 features, 10
    classes, and lognormal(4, 2) + 50 examples per client.

    Args:
        num_clients: Number of clients; the paper has 30.
        alpha: Standard deviation (not variance) of u_k, the mean of client k's model.
        beta: Standard deviation (not variance) of B_k, the mean of client k's input mean.
        seed: Random seed. The same seed gives the same data.
        iid: One N(0, 1) model and input mean 0 for all clients; alpha and beta are not used.
        test_fraction: Share of each client's examples, rounded up, in the test set.

    Returns:
        A `Dataset` with float32 inputs sorted by client, and `client_ids` 0..num_clients-1.

    Raises:
        ValueError: num_clients < 1, a negative alpha or beta, or test_fraction out of [0, 1).
    """
    if num_clients < 1 or alpha < 0 or beta < 0:
        raise ValueError(
            "synthetic needs num_clients >= 1, alpha >= 0 and beta >= 0, got "
            f"num_clients={num_clients}, alpha={alpha}, beta={beta}"
        )
    check_test_fraction(test_fraction)
    shared_model = _draw_softmax_model(np.random.default_rng([seed, 0]), mean=0.0) if iid else None
    train = []
    test = []
    for client in range(num_clients):
        # Stream 0 is the shared model's.
        rng = np.random.default_rng([seed, 1 + client])
        size = int(rng.lognormal(4.0, 2.0)) + 50
        if shared_model is None:
            weight, bias = _draw_softmax_model(rng, mean=rng.normal(0.0, alpha))
            input_mean_mean = rng.normal(0.0, beta)
            input_mean = rng.normal(input_mean_mean, 1.0, _NUM_FEATURES)
        else:
            weight, bias = shared_model
            input_mean = np.zeros(_NUM_FEATURES)
        x = input_mean + INPUT_STD * rng.standard_normal((size, _NUM_FEATURES))
        y = np.argmax(x @ weight + bias, axis=1)
        cut = int((1 - test_fraction) * len(y))
        train.append((x[:cut], y[:cut]))
        test.append((x[cut:], y[cut:]))
    client_ids = [
        np.repeat(np.arange(num_clients), [len(y) for _, y in part]) for part in (train, test)
    ]
    return Dataset(
        "synthetic",
        *_concat_clients(train),
        *_concat_clients(test),
        _NUM_CLASSES,
        client_ids=client_ids[0],
        test_client_ids=client_ids[1],
        learnt=(),
        set_aside=("test",),
    )


def _draw_softmax_model(rng: np.random.Generator, mean: float) -> tuple[FloatArray, FloatArray]:
    """Draw the weight and bias of a softmax model from N(mean, 1)."""
    weight = rng.normal(mean, 1.0, (_NUM_FEATURES, _NUM_CLASSES))
    return weight, rng.normal(mean, 1.0, _NUM_CLASSES)


def _concat_clients(
    parts: list[tuple[FloatArray, NDArray[np.int64]]],
) -> tuple[torch.Tensor, torch.Tensor]:
    """Concatenate the clients' (x, y) arrays into float32 inputs and int64 labels."""
    x = np.concatenate([x for x, _ in parts]).astype(np.float32)
    return torch.from_numpy(x), torch.from_numpy(np.concatenate([y for _, y in parts]))


def digits(test_fraction: float = 0.2, seed: int = 0, flat: bool = True) -> Dataset:
    """Optical recognition of handwritten digits: 1,797 images of 8x8 pixels, 10 classes.

    Args:
        test_fraction: Fraction of each class to test on; 0.2 leaves 1,437 to train on.
        seed: Seed of the train/test split. Keep it fixed to compare runs on the same test set.
        flat: True gives [n, 64] for `mlp` and `logistic`; False [n, 1, 8, 8] for `cnn`.

    Returns:
        A `Dataset` with float32 inputs: value / 16, standardized over all pixels.

    Raises:
        ValueError: test_fraction out of [0, 1).

    Source: Alpaydin and Kaynak. 1998. https://doi.org/10.24432/C50P49
    """
    table = _read_digits_table()
    values = table[:, :-1].astype(np.float32)
    labels = table[:, -1].astype(np.int64)
    x = (torch.from_numpy(values) / 16.0 - _DIGITS_MEAN) / _DIGITS_STD
    x = x if flat else x.view(-1, 1, 8, 8)
    y = torch.from_numpy(labels)
    train, test = map(torch.from_numpy, stratified_split(labels, test_fraction, seed))
    scaling = None if flat else Pixels((_DIGITS_MEAN,), (_DIGITS_STD,))
    return Dataset(
        "digits",
        x[train],
        y[train],
        x[test],
        y[test],
        num_classes=10,
        learnt=(),
        set_aside=("test",),
        scaling=scaling,
    )


@cache
def _read_digits_table() -> np.ndarray:
    """Return the 64 pixels and the label of each image, [1797, 65].

    scikit-learn's data file is read directly, as importing scikit-learn is as slow as importing
    torch.
    """
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise ModuleNotFoundError("dataset=digits needs scikit-learn; uv pip install scikit-learn")
    file = Path(package.origin).with_name("datasets") / "data/digits.csv.gz"
    return np.loadtxt(file, delimiter=",")
