"""Cutting a test set or a validation set off the training examples."""

import math
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.utils.arrays import IntArray


def stratified_split(
    labels: NDArray[np.integer], test_fraction: float, seed: int
) -> tuple[IntArray, IntArray]:
    """Split 0..n-1 so that the classes are as frequent in the test set as in the train set.

    The test set has ceil(test_fraction * n) examples; classes share it by largest remainder.

    Args:
        labels: Class of each example, [n].
        test_fraction: Share of the examples to test on, 0 <= test_fraction < 1.
        seed: Same seed, same split.

    Returns:
        Sorted train indices and sorted test indices. Disjoint, and together they cover 0..n-1.

    Raises:
        ValueError: test_fraction out of range.

    >>> train, test = stratified_split(np.array([0, 0, 0, 0, 1, 1, 1, 1]), 0.25, seed=0)
    >>> len(train), np.bincount(np.array([0, 0, 0, 0, 1, 1, 1, 1])[test]).tolist()
    (6, [1, 1])
    """
    check_test_fraction(test_fraction)
    _, codes, counts = np.unique(labels, return_inverse=True, return_counts=True)
    share = counts * (math.ceil(test_fraction * len(labels)) / max(len(labels), 1))
    num_test = np.floor(share).astype(np.int64)
    missing = math.ceil(test_fraction * len(labels)) - int(num_test.sum())
    # Stable, so that ties go to the lower class on every machine.
    num_test[np.argsort(num_test - share, kind="stable")[:missing]] += 1
    rng = np.random.default_rng(seed)
    test = [rng.permutation(np.flatnonzero(codes == c))[:m] for c, m in enumerate(num_test)]
    is_test = np.zeros(len(labels), dtype=bool)
    is_test[np.concatenate([np.empty(0, dtype=np.int64), *test])] = True
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def split_by_place(
    owners: IntArray | None, count: int, test_fraction: float, seed: int
) -> tuple[IntArray, IntArray]:
    """Split each owner's examples by their places, whatever is in them and in those of others.

    Otherwise one person could change who else is trained on, for which privacy has no price.

    Args:
        owners: Owner of each example, [n]; None for one of all.
        count: Number n of examples.
        test_fraction: Share of each owner's examples to test on; one stays to train on.
        seed: Same seed, same split.

    Returns:
        Sorted train indices and sorted test indices.

    >>> train, test = split_by_place(np.array([0, 0, 1, 0, 0, 1]), 6, 0.5, seed=0)
    >>> len(train), len(test)
    (3, 3)
    """
    check_test_fraction(test_fraction)
    ids = np.zeros(count, dtype=np.int64) if owners is None else owners
    order, is_test = np.argsort(ids, kind="stable"), np.zeros(count, dtype=bool)
    found, starts = np.unique(ids[order], return_index=True)
    for owner, rows in zip(found.tolist(), np.split(order, starts[1:]), strict=True):
        rng = np.random.default_rng([seed, owner])
        # Rounded up or down at random, as owners may have few examples.
        tested = min(int(test_fraction * len(rows) + rng.random()), len(rows) - 1)
        is_test[rows[np.argsort(rng.random(len(rows)))[:tested]]] = True
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def split_validation(dataset: Dataset, fraction: float, by_place: bool = False) -> Dataset:
    """Return the dataset with a share of its training examples as the validation set.

    The split is the same for all seeds of the run, and stratified by class unless it goes
    `by_place`, see `split_by_place`. It takes whole groups, and the latest ones if there are times.

    Raises:
        ValueError: A share outside (0, 1), or data that have a validation set or are elsewhere.
    """
    if not 0 < fraction < 1:
        raise ValueError(f"dataset.validation_fraction must be in [0, 1), got {fraction}")
    if dataset.x_val is not None:
        raise ValueError(
            f"dataset {dataset.name} has a validation set; leave dataset.validation_fraction out"
        )
    if dataset.here is not None:
        raise ValueError(
            "dataset.validation_fraction cannot be taken from training examples on other machines;"
            " evaluate.clients=true tests each machine on examples of its own"
        )
    count, ids = len(dataset.y_train), dataset.client_ids
    classes, ties = dataset.num_classes is not None, dataset.ties
    labels = dataset.y_train.cpu().numpy() if classes else np.zeros(count, int)
    owners = np.zeros(count, np.int64) if ids is None else ids
    if ties is not None:
        labels, owners = ties.rarest(labels), ties.rarest(owners)
    if ties is not None and ties.times is not None:
        late = ties.begins() >= ties.cut(fraction)
        train, validation = np.flatnonzero(~late), np.flatnonzero(late)
    elif by_place:
        train, validation = split_by_place(owners, len(owners), fraction, seed=0)
    else:
        train, validation = stratified_split(labels, fraction, seed=0)
    if ties is not None:
        train, validation = ties.examples(train, validation)
        if len(validation) == 0:
            raise ValueError(f"dataset.validation_fraction={fraction} finds no group to set aside")
    if len(train) == 0:
        raise ValueError(f"dataset.validation_fraction={fraction} leaves no example to train on")
    return replace(
        dataset,
        x_train=dataset.x_train[train],
        y_train=dataset.y_train[train],
        client_ids=None if ids is None else ids[train],
        ties=None if ties is None else ties.take(train),
        x_val=dataset.x_train[validation],
        y_val=dataset.y_train[validation],
        set_aside=(*dataset.set_aside, "validation"),
        # Of the whole set only.
        optimum=None,
    )


def check_test_fraction(test_fraction: float) -> None:
    """Raise ValueError unless 0 <= test_fraction < 1."""
    if not 0 <= test_fraction < 1:
        raise ValueError(f"test_fraction must be in [0, 1), got {test_fraction}; 0 = no test set")
