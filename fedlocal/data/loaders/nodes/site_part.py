"""A site's part of `on_nodes`: its own examples, among placeholders for those of other sites."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace

import numpy as np

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.nodes.local_schema import infer_schema
from fedlocal.data.loaders.nodes.node_dataset import NodeDataset, pad_with_placeholders
from fedlocal.data.loaders.nodes.setup_checks import (
    LOADING_ERROR_NOTE,
    OwnTableError,
    check_class_count,
    check_input_shape_and_task,
)
from fedlocal.data.loaders.nodes.shared_setup import SharedSetup, merge_learnt
from fedlocal.data.loaders.nodes.site_function import load_from_function, parse_function_path
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.split_constraints import Ties
from fedlocal.data.tables.sheets import SUFFIXES

_local_dataset_cache = ContextVar[list[Dataset]]("own_examples")


@contextmanager
def local_dataset_cache_scope() -> Iterator[list[Dataset]]:
    """Cache a deployment site's local dataset within the `with` block.

    Repeated calls of the loader `on_nodes` then read the site's data only once.

    Yields:
        The cache: a list that is empty at first, and then holds the dataset.
    """
    token = _local_dataset_cache.set([])
    try:
        yield _local_dataset_cache.get()
    finally:
        _local_dataset_cache.reset(token)


def load_site_data(
    setup: SharedSetup, source: str, classes: str | None, options: Mapping[str, bool]
) -> Dataset:
    """Return a site's own examples, from the cache if they were read before.

    Args:
        setup: The settings of all machines.
        source: The path of the site's data, or its function as `FILE.py:NAME`.
        classes: A text file with all class names, if any.
        options: How the run opens the sets that the function returns.
    """
    cache = _local_dataset_cache.get([])
    try:
        data = cache[0] if cache else _read_source(setup, source, classes, options)
    except Exception as error:
        error.add_note(LOADING_ERROR_NOTE)
        if isinstance(error, ValueError) and str(source).lower().endswith(SUFFIXES):
            raise OwnTableError(str(error)) from error
        raise
    shape = None if setup.is_structured else setup.shape
    check_input_shape_and_task(source, data, shape, setup.num_classes)
    cache[:] = [data]
    return data


def _read_source(
    setup: SharedSetup, source: str, classes: str | None, options: Mapping[str, bool]
) -> Dataset:
    if not parse_function_path(source)[1]:
        return setup.read(source, classes, may_split=True)
    data = load_from_function(
        source, setup.num_classes, stream=setup.stream, workers=setup.workers, **options
    )
    check_class_count(source, data, setup.num_classes)
    return data


def build_site_dataset(
    setup: SharedSetup,
    counts: Sequence[int],
    client: int,
    data: Dataset,
    shared_test: Dataset | None,
    learnt: Sequence[str],
) -> NodeDataset:
    """Return the dataset of a deployment as one site sees it.

    Args:
        setup: The settings of all machines.
        counts: The number of placeholders for each other site.
        client: This site's index.
        data: This site's examples.
        shared_test: A test set for the case that `data` has none.
        learnt: Descriptions of the statistics that other sites have computed from their examples.
    """
    counts = list(counts)
    counts[client] = len(data.x_train)
    client_ids = np.repeat(np.arange(setup.num_clients), counts)
    x_test, y_test = data.x_test, data.y_test
    if x_test is None and shared_test is not None:
        x_test, y_test = shared_test.x_train, shared_test.y_train
    preprocessing, learnt = merge_learnt(data.preparation, [*learnt, *data.learnt])
    origin = data.origin
    lazy = {"client_test" if role == "test" else role: one for role, one in origin.lazy.items()}
    return NodeDataset(
        "on_nodes",
        *pad_with_placeholders(data, np.flatnonzero(client_ids == client), len(client_ids)),
        x_test,
        y_test,
        num_classes=setup.num_classes,
        client_ids=client_ids,
        test_client_ids=None if data.x_test is None else np.full(len(data.x_test), client),
        here=(client,),
        preparation=preprocessing,
        learnt=learnt,
        set_aside=(),
        ties=None if data.ties is None else _pad_groups(data.ties, counts, client),
        overview=data.overview,
        scaling=get_image_normalization(data),
        origin=replace(origin, lazy=lazy, is_structured=setup.is_structured),
        stated_shape=setup.shape if setup.is_structured else None,
        schema=infer_schema(data),
    )


def _pad_groups(own: Ties, counts: Sequence[int], client: int) -> Ties:
    """Return the site's groups of rows, such as patients, and a group for each placeholder."""
    before = sum(counts[:client])
    after = sum(counts[client + 1 :])
    return Ties(
        np.insert(own.count + np.arange(before + after), before, own.groups), doubt=own.doubt
    )
