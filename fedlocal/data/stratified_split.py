"""Split off a dataset's test set, validation set or subset, or merge the test set back in."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.utils.arrays import (
    IntArray,
    Rows,
    encode_and_count_groups,
    find_true_indices,
    iterate_row_slices,
    make_row_indices,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Minimum average number of examples per natural client; partitions have the same minimum.
_MIN_EXAMPLES_PER_CLIENT = 10


def stratified_split(
    labels: NDArray[np.integer], test_fraction: float, seed: int
) -> tuple[IntArray, IntArray]:
    """Split 0..n-1 so that the classes are as frequent in the test set as in the train set.

    The test set has ceil(test_fraction * n) examples; classes share it by largest remainder.

    Args:
        labels: Class of each example, [n].
        test_fraction: Share of the examples to test on, 0 <= test_fraction < 1.
        seed: Random seed. The same seed gives the same split.

    Returns:
        Sorted train indices and sorted test indices. Disjoint, and together they cover 0..n-1.

    Raises:
        ValueError: test_fraction out of range.

    >>> train, test = stratified_split(np.array([0, 0, 0, 0, 1, 1, 1, 1]), 0.25, seed=0)
    >>> len(train), np.bincount(np.array([0, 0, 0, 0, 1, 1, 1, 1])[test]).tolist()
    (6, [1, 1])
    """
    is_test = _draw_test_mask(labels, test_fraction, seed)
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def _draw_test_mask(
    labels: NDArray[np.integer], test_fraction: float, seed: int
) -> NDArray[np.bool_]:
    """Draw a random test set that is stratified by class, and return it as a Boolean mask, [n]."""
    check_test_fraction(test_fraction)
    codes, counts = encode_and_count_groups(np.asarray(labels))
    share = counts * (math.ceil(test_fraction * len(labels)) / max(len(labels), 1))
    num_test = np.floor(share).astype(np.int64)
    missing = math.ceil(test_fraction * len(labels)) - int(num_test.sum())
    # Stable, so that ties go to the lower class on every machine.
    num_test[np.argsort(num_test - share, kind="stable")[:missing]] += 1
    rng = np.random.default_rng(seed)
    is_test = np.zeros(len(labels), dtype=bool)
    for code, count in enumerate(num_test):
        rows = find_true_indices(codes == code)
        rng.shuffle(rows)
        is_test[rows[:count]] = True
    return is_test


def split_within_clients(
    client_ids: IntArray | None, count: int, test_fraction: float, seed: int
) -> tuple[IntArray, IntArray]:
    """Split each client's examples at random into training and test sets, ignoring labels.

    A client's split depends only on the seed, its id and its number of examples. Differential
    privacy needs this: in a stratified split, one person's label could change who else is trained
    on, which the privacy accounting does not cover.

    Args:
        client_ids: Client of each example, [n]; None for a single client.
        count: Number n of examples.
        test_fraction: Share of each client's examples to test on; at least one remains for
            training.
        seed: Random seed. The same seed gives the same split.

    Returns:
        Sorted train indices and sorted test indices.

    >>> train, test = split_within_clients(np.array([0, 0, 1, 0, 0, 1]), 6, 0.5, seed=0)
    >>> len(train), len(test)
    (3, 3)
    """
    check_test_fraction(test_fraction)
    ids = np.zeros(count, dtype=np.int64) if client_ids is None else client_ids
    order = np.argsort(ids, kind="stable")
    is_test = np.zeros(count, dtype=bool)
    unique_ids, starts = np.unique(ids[order], return_index=True)
    for client, rows in zip(unique_ids.tolist(), np.split(order, starts[1:]), strict=True):
        # A client's id may be negative, but a seed may not.
        rng = np.random.default_rng([seed, client % 2**64])
        # Rounded up or down at random, as clients may have few examples.
        num_test = min(int(test_fraction * len(rows) + rng.random()), len(rows) - 1)
        is_test[rows[np.argsort(rng.random(len(rows)))[:num_test]]] = True
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def split_off_validation_set(
    dataset: Dataset, fraction: float, ignores_labels: bool = False
) -> Dataset:
    """Return the dataset with some of its training examples moved to a new validation set.

    The split does not depend on the run's seed. Examples of one group, such as a patient's visits,
    stay together. If the examples have timestamps, the latest groups are held out.

    Args:
        dataset: A dataset without a validation set.
        fraction: Fraction of the training examples, or of their groups, to hold out.
        ignores_labels: True splits each client's examples at random without using labels, as
            differential privacy requires. False stratifies by class.

    Raises:
        ValueError: A share outside (0, 1), or data that are on other machines.
    """
    if not 0 < fraction < 1:
        raise ValueError(f"dataset.validation_fraction must be in [0, 1), got {fraction}")
    if dataset.here is not None:
        raise ValueError(
            "dataset.validation_fraction cannot be taken from training examples on other machines;"
            " evaluate.clients=true evaluates each machine on its own local examples"
        )
    count = len(dataset.y_train)
    ids = dataset.client_ids
    has_labels = dataset.has_labels
    ties = dataset.ties
    labels: NDArray[Any] = dataset.y_train.cpu().numpy() if has_labels else np.zeros(count, "i1")
    owners = np.zeros(count, np.int64) if ids is None else ids
    if ties is not None:
        ties.check_known()
        labels = ties.rarest(labels)
        owners = ties.rarest(owners)
    if ties is not None and ties.times is not None:
        late = ties.begins() >= ties.cut(fraction)
        train = np.flatnonzero(~late)
        validation = np.flatnonzero(late)
    elif ignores_labels:
        train, validation = split_within_clients(owners, len(owners), fraction, seed=0)
    else:
        is_validation = _draw_test_mask(labels, fraction, seed=0)
        train = find_true_indices(~is_validation)
        validation = find_true_indices(is_validation)
    if ties is not None:
        train, validation = ties.examples(train, validation)
        if len(validation) == 0:
            raise ValueError(
                f"dataset.validation_fraction={fraction} finds no group to hold out for validation"
            )
    if len(train) == 0:
        raise ValueError(f"dataset.validation_fraction={fraction} leaves no example to train on")
    return replace(
        dataset,
        **build_train_subset_fields(dataset, train),
        x_val=select_rows_keeping_lazy(dataset.x_train, validation),
        y_val=select_rows_keeping_lazy(dataset.y_train, validation),
        set_aside=(*dataset.set_aside, "validation"),
        # The optimum is valid for the full dataset only.
        optimum=None,
    )


def build_train_subset_fields(dataset: Dataset, rows: Rows) -> dict[str, Any]:
    """Return the `Dataset` fields that restrict the training set to the examples at `rows`.

    The dict holds the inputs, the targets, and any client ids, categories and example groups, as
    keyword arguments for `dataclasses.replace`.
    """
    columns = {"client_ids": dataset.client_ids, "categories": dataset.categories}
    return {
        "x_train": select_rows_keeping_lazy(dataset.x_train, rows),
        "y_train": select_rows_keeping_lazy(dataset.y_train, rows),
        "ties": None if dataset.ties is None else dataset.ties.take(rows),
        **{key: column[rows] for key, column in columns.items() if column is not None},
    }


def check_test_fraction(test_fraction: float) -> None:
    """Raise ValueError unless 0 <= test_fraction < 1."""
    if not 0 <= test_fraction < 1:
        raise ValueError(f"test_fraction must be in [0, 1), got {test_fraction}; 0 = no test set")


def subsample_dataset(
    dataset: Dataset,
    limit: int,
    ignores_labels: bool = False,
    train_only: bool = False,
    by_client: bool = True,
    counts_validation: bool = True,
) -> Dataset:
    """Subsample the dataset to `limit` examples, the same in every run.

    The training, test and validation sets shrink in proportion. Each set is stratified by client if
    its examples have client ids, and otherwise by class. Every client or class keeps at least one
    example if the limit allows. If clients would have fewer than ten examples on average, only a
    random subset of the clients is kept.

    Args:
        dataset: The full dataset.
        limit: Examples of all sets together.
        ignores_labels: Whether to ignore classes, so that no label affects which other examples are
            kept.
        train_only: Whether the limit applies to the train set only; the other sets and all clients
            are then kept.
        by_client: Whether to use the examples' client ids; False ignores them.
        counts_validation: Whether the validation set counts toward `limit`; it shrinks either way.

    Raises:
        ValueError: Fewer than 2 examples, or data that are on other machines.
    """
    key = "dataset.train_limit" if train_only else "dataset.limit"
    if limit < 2:
        raise ValueError(f"{key} must be at least 2 examples, got {limit}")
    if dataset.here is not None:
        raise ValueError(f"{key} cannot be taken from examples on other machines")
    ids_by_split = {"train": dataset.client_ids, "test": dataset.test_client_ids, "val": None}
    if train_only:
        ids_by_split = {"train": dataset.client_ids}
    if not by_client:
        ids_by_split = dict.fromkeys(ids_by_split)
    targets_by_split = {
        part: y for part in ids_by_split if (y := getattr(dataset, f"y_{part}")) is not None
    }
    counted = [part for part in targets_by_split if counts_validation or part != "val"]
    total = sum(len(targets_by_split[part]) for part in counted)
    if limit >= total:
        return dataset
    rng = np.random.default_rng(0)
    clients = np.unique([] if ids_by_split["train"] is None else ids_by_split["train"])
    num_kept = None if train_only else max(1, limit // _MIN_EXAMPLES_PER_CLIENT)
    kept_clients = rng.permutation(clients)[:num_kept]
    # The optimum is valid for the full dataset only.
    new_fields: dict[str, Any] = {"optimum": None}
    for part, y in targets_by_split.items():
        ids = ids_by_split[part]
        if ids is None:
            rows = make_row_indices(len(y))
        else:
            rows = find_true_indices(np.isin(ids, kept_clients))
        classes = np.zeros(len(y), np.int8)
        if dataset.has_labels and not ignores_labels:
            classes = y.numpy(force=True)
        groups = classes if ids is None else ids
        rows = _sample_stratified(rows, groups, max(1, round(limit * len(y) / total)), rng)
        if part == "train":
            new_fields |= build_train_subset_fields(dataset, rows)
            continue
        for name in (f"x_{part}", f"y_{part}"):
            new_fields[name] = select_rows_keeping_lazy(getattr(dataset, name), rows)
        if part == "test" and dataset.test_client_ids is not None:
            new_fields["test_client_ids"] = dataset.test_client_ids[rows]
    fewer = ""
    if len(kept_clients) < len(clients):
        fewer = f", {len(kept_clients):,} of {len(clients):,} clients"
    used = sum(len(new_fields[f"y_{part}"]) for part in counted)
    log.warning("%s: %s of %s examples%s", key, f"{used:,}", f"{total:,}", fewer)
    return replace(dataset, **new_fields)


def _sample_stratified(
    rows: Rows, groups: NDArray[Any], count: int, rng: np.random.Generator
) -> Rows:
    """Sample `count` of the `rows` [m], sorted, in proportion to group size.

    Each group gets at least one row, unless there are more than `count` groups. `groups` has the
    group of each example of the set, [n]. `rows` is reordered in place.
    """
    if not len(rows):
        return rows
    rng.shuffle(rows)
    codes = encode_and_count_groups(groups)[0][rows]
    rows[:] = rows[np.argsort(codes, kind="stable")]
    sizes = np.bincount(codes)
    return np.sort(rows[_build_proportional_sample_mask(sizes, min(count, len(rows)), rng)])


def _build_proportional_sample_mask(
    group_sizes: IntArray, num_selected: int, rng: np.random.Generator
) -> NDArray[np.bool_]:
    """Select `num_selected` examples by taking about the same leading fraction of every group.

    The examples are sorted by group, and `group_sizes` gives each group's size. Those with the
    smallest relative position in their group are selected, with ties broken at random. The result
    is a mask over all examples.
    """
    ends = np.cumsum(group_sizes)
    # Place of each example among those of its group, from 0 to 1.
    places = np.empty(ends[-1])
    for part in iterate_row_slices(len(places)):
        positions = np.arange(part.start, part.stop)
        group = ends.searchsorted(positions, "right")
        places[part] = (positions - ends[group] + group_sizes[group]) / group_sizes[group]
    last = np.partition(places, num_selected - 1)[num_selected - 1]
    chosen = places < last
    tied = np.flatnonzero(places == last)
    order = np.argsort(rng.random(out=places)[tied], kind="stable")
    chosen[tied[order[: num_selected - np.count_nonzero(chosen)]]] = True
    return chosen


def merge_test_into_train(data: Dataset) -> Dataset:
    """Return a copy of the dataset whose test examples are moved to the end of the training set.

    Raises:
        ValueError: The training examples have client ids, and the test examples have none.
    """
    if data.x_test is None or data.y_test is None:
        log.warning("dataset.merge_test has no effect: %s has no test set", data.name)
        return data
    ids = data.client_ids
    if ids is not None:
        if data.test_client_ids is None:
            raise ValueError(
                f"dataset.merge_test needs the client of each test example, since {data.name} has"
                " client_ids; add test_client_ids"
            )
        ids = np.concatenate([ids, data.test_client_ids])
    return replace(
        data,
        x_train=torch.cat([data.x_train, data.x_test]),
        y_train=torch.cat([data.y_train, data.y_test]),
        client_ids=ids,
        x_test=None,
        y_test=None,
        test_client_ids=None,
    )
