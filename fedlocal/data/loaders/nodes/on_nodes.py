"""Data that stay on the nodes: each client is a machine with a local file or folder."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import numpy as np

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.data.loaders.custom import get_data_origin
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.loaders.nodes.local_schema import infer_schema
from fedlocal.data.loaders.nodes.local_tables import (
    build_unscaled_table_metadata,
    extend_shared_preprocessing,
    read_shared_preprocessing,
)
from fedlocal.data.loaders.nodes.node_dataset import (
    NodeDataset,
    create_placeholder_examples,
    pad_with_placeholders,
)
from fedlocal.data.loaders.nodes.setup_checks import (
    LOADING_ERROR_NOTE,
    OwnTableError,
    SetupError,
    check_class_count,
    check_input_shape_and_task,
)
from fedlocal.data.loaders.nodes.site_function import load_from_function, parse_function_path
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import IMAGENET
from fedlocal.data.split_constraints import Ties
from fedlocal.data.tables.notation import Notation
from fedlocal.data.tables.preparation import COLUMNS_FILE
from fedlocal.data.tables.public import PublicKnowledge
from fedlocal.data.tables.public_file import read_public_column_metadata
from fedlocal.data.tables.sheets import SUFFIXES
from fedlocal.utils.checks import check_integer
from fedlocal.utils.spelling import accept_aliases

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


@accept_aliases
def on_nodes(
    num_clients: int,
    input_shape: Sequence[int] | None = None,
    num_classes: int | None = None,
    test: str | None = None,
    sizes: Sequence[int] | None = None,
    own: str | None = None,
    own_client: int = 0,
    own_classes: str | None = None,
    columns: str | None = None,
    learnt: Sequence[str] = (),
    preparation: str | None = None,
    group: str | None = None,
    missing: Any = (),
    units: Any = (),
    positive: Any = None,
    indicators: bool = False,
    tested: Sequence[int] | None = None,
    stream: bool = False,
    workers: int = 0,
    reading: int = 2,
    size: int | None = None,
    has_images: bool = False,
    structured: bool = False,
    own_options: Mapping[str, bool] | None = None,
) -> Dataset:
    """Load the data of a deployment on the machine that holds it, and placeholders elsewhere.

    Client i is the machine of partition id i. Only that machine reads its examples; the
    server knows only their number, so it cannot measure a training loss.

    Args:
        num_clients: K, the number of machines.
        input_shape: Shape of one input, without the batch dimension; None if `columns` defines it.
        num_classes: Number of classes over all machines; None for regression, or if `columns`
            defines it.
        test: On the server, a test set as `read_local_dataset` reads it; None for no test set.
        sizes: On the server, the number of examples of each machine, [K]; None before they are
            known.
        own: On a machine, the path of its local data, or its function as `FILE.py:NAME`.
        own_client: On a machine, its partition id.
        own_classes: On a machine, a text file with all class names in index order, one per line.
        columns: File with the table preprocessing that all machines share; None looks for
            `columns.json` next to the data.
        learnt: On the server, descriptions of the preprocessing statistics that the machines have
            computed from their examples, which differential privacy does not cover.
        preparation: File with public knowledge about the tables of all machines, or its content; it
            takes precedence over `columns`. See `fedlocal.data.tables.public_file`.
        group: Column, such as a patient id, whose equal values keep rows in the same split. This
            and the next four table settings add to those in the file `columns`.
        missing: Codes that mean a missing value.
        units: Unit conversions.
        positive: The positive class (index 1) in binary classification.
        indicators: Whether to add a missing-value indicator for each numeric column.
        tested: On the server, the number of test examples of each machine, if its groups or its
            own test set determine that number.
        stream: Whether the images of a folder stay on disk; see `fedlocal.data.imagefolder`.
        workers: Number of processes that decode streamed images on each machine.
        reading: Loader version. 1 only warns of settings that invalidate the statistics in
            `columns`, and with `indicators` also marks columns without missing values.
        size: Height and width to which folders of images are resized, which also defines
            `input_shape`; None keeps the size of the files.
        has_images: On the server, whether a machine has reported a folder of images.
        structured: Whether the sites' functions may return examples of any form. The server then
            never calls the model, and `input_shape` and `num_classes` only serve to build it.
        own_options: On a machine, how the run opens the sets that its function returns.

    Raises:
        FileNotFoundError: Nothing at `own`, `test` or `columns`.
        ValueError: Inputs of another shape, labels out of range, an invalid partition id.
    """
    if own is not None and own_client >= num_clients:
        raise SetupError(
            f"this machine has the partition id {own_client}, but K={num_clients} has the clients"
            f" 0 to {num_clients - 1}; each machine is a client, so set K to the number of"
            " machines"
        )
    shared_spec = columns if preparation is None else read_public_column_metadata(preparation)
    shared_spec = read_shared_preprocessing(own or test, shared_spec)
    if (group, positive, indicators) != (None, None, False) or missing or units:
        shared_spec = extend_shared_preprocessing(
            shared_spec,
            group,
            Notation.from_settings(missing, units),
            positive,
            indicators,
            reading,
        )
    preprocessing = (
        shared_spec.to_preparation() if isinstance(shared_spec, PublicKnowledge) else shared_spec
    )
    if size is not None:
        check_integer("dataset.size", size, 1)
        input_shape = input_shape or (3, size, size)
    if structured:
        if test is not None:
            raise SetupError(
                "with dataset.structured=true the server has no examples; leave dataset.test out,"
                " and score at the sites with evaluate.clients=true"
            )
        input_shape = input_shape or ()
    if input_shape is None:
        if preprocessing is None:
            if own is None:
                raise SetupError(
                    "give dataset.columns, or dataset.input_shape and dataset.num_classes; for"
                    " examples of another form, give dataset.structured=true"
                )
            raise SetupError(
                f"there is no {COLUMNS_FILE} next to {own}, and this run needs that file to"
                " preprocess tables; the coordinator of the run has a copy"
            )
        input_shape = [len(preprocessing.feature_names)]
        num_classes = (
            None if preprocessing.target.classes is None else len(preprocessing.target.classes)
        )
    shape = tuple(input_shape)
    is_regression = num_classes is None
    cache = [] if own is None else _local_dataset_cache.get([])
    try:
        if cache:
            site_data = cache[0]
        elif own is not None and parse_function_path(own)[1]:
            site_data = load_from_function(
                own, num_classes, stream=stream, workers=workers, **own_options or {}
            )
            check_class_count(own, site_data, num_classes)
        elif own is not None:
            site_data = read_local_dataset(
                own,
                own_classes,
                num_classes,
                shared_spec,
                is_regression,
                stream,
                workers,
                size,
                may_split=True,
            )
        else:
            site_data = None
    except Exception as error:
        error.add_note(LOADING_ERROR_NOTE)
        if isinstance(error, ValueError) and str(own).lower().endswith(SUFFIXES):
            raise OwnTableError(str(error)) from error
        raise
    server_test = None
    if test is not None:
        server_test = read_local_dataset(
            test, None, num_classes, shared_spec, is_regression, stream, workers, size
        )
    counts = list(sizes) if sizes is not None else [1] * num_clients
    if own is not None and site_data is not None:
        check_input_shape_and_task(own, site_data, None if structured else shape, num_classes)
        counts[own_client] = len(site_data.x_train)
        learnt = [*learnt, *site_data.learnt]
        cache[:] = [site_data]
    client_ids = np.repeat(np.arange(num_clients), counts)
    x_train, y_train = create_placeholder_examples(len(client_ids), shape, num_classes)
    x_test = None if server_test is None else server_test.x_train
    y_test = None if server_test is None else server_test.y_train
    test_client_ids = None
    # Once the sites are known, the server's model converts images only if the sites' models do.
    scaling_source = site_data or (server_test if sizes is None else None)
    if site_data is not None:
        if site_data.x_test is not None:
            x_test = site_data.x_test
            y_test = site_data.y_test
            test_client_ids = np.full(len(x_test), own_client)
        x_train, y_train = pad_with_placeholders(
            site_data, np.flatnonzero(client_ids == own_client), len(client_ids)
        )
        preprocessing = site_data.preparation
    elif preprocessing is None and server_test is not None:
        preprocessing = build_unscaled_table_metadata(server_test.preparation, num_classes)
    elif (
        preprocessing is not None
        and server_test is not None
        and server_test.preparation is not None
    ):
        preprocessing = replace(
            preprocessing, notation=preprocessing.notation | server_test.preparation.notation
        )
    fitted_statistics = tuple(
        dict.fromkeys([*(preprocessing.learnt if preprocessing else ()), *learnt])
    )
    origin = DataOrigin() if site_data is None else get_data_origin(site_data)
    lazy = {"client_test" if role == "test" else role: one for role, one in origin.lazy.items()}
    local_data = site_data or server_test
    return NodeDataset(
        "on_nodes",
        x_train,
        y_train,
        x_test,
        y_test,
        num_classes=num_classes,
        client_ids=client_ids,
        test_client_ids=test_client_ids,
        here=() if site_data is None else (own_client,),
        preparation=None
        if preprocessing is None
        else replace(preprocessing, learnt=fitted_statistics),
        learnt=fitted_statistics,
        set_aside=(),
        ties=_build_split_constraints(counts, own_client, site_data, tested),
        overview=None if site_data is None else site_data.overview,
        scaling=IMAGENET
        if has_images and site_data is None
        else scaling_source and get_image_normalization(scaling_source),
        origin=replace(origin, lazy=lazy, is_structured=structured),
        stated_shape=shape if structured else None,
        schema=None if local_data is None else infer_schema(local_data),
    )


def _build_split_constraints(
    example_counts: Sequence[int],
    client: int,
    site_data: Dataset | None,
    test_counts: Sequence[int] | None,
) -> Ties | None:
    """Return the groups of rows that a train/test split must keep together; None if there are none.

    The rows are the examples of all machines of a deployment, with placeholders for remote ones. On
    a machine, local rows keep their groups (such as patients), and each placeholder is its own
    group. On the server, each machine's placeholders form a training group and a test group, so
    that the server's split has the sizes that the machine has reported.

    Args:
        example_counts: The number of examples of each machine.
        client: This machine's client index.
        site_data: This machine's data; None on the server.
        test_counts: On the server, the number of test examples of each machine, if it is known.
    """
    if site_data is not None and site_data.ties is not None:
        before = sum(example_counts[:client])
        after = sum(example_counts[client + 1 :])
        placeholder_groups = site_data.ties.count + np.arange(before + after)
        return Ties(np.insert(placeholder_groups, before, site_data.ties.groups))
    if site_data is not None or test_counts is None:
        return None
    sizes = np.column_stack([np.subtract(example_counts, test_counts), test_counts]).ravel()
    groups = np.repeat(np.arange(len(sizes)), sizes)
    return Ties(groups, (groups % 2).astype(np.float64)).take(np.arange(len(groups)))
