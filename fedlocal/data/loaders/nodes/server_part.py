"""The server's part of `on_nodes`: placeholders for all training examples, and a test set."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.data.loaders.nodes.local_schema import infer_schema
from fedlocal.data.loaders.nodes.local_tables import build_unscaled_table_metadata
from fedlocal.data.loaders.nodes.node_dataset import NodeDataset, create_placeholder_examples
from fedlocal.data.loaders.nodes.shared_setup import (
    SharedSetup,
    convert_to_preprocessing,
    merge_learnt,
)
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import IMAGENET_BY_CHANNELS, Pixels
from fedlocal.data.split_constraints import Ties
from fedlocal.data.tables.preparation import Preparation


def build_server_dataset(
    setup: SharedSetup,
    counts: Sequence[int],
    test: Dataset | None,
    test_counts: Sequence[int] | None,
    learnt: Sequence[str],
    scaling: Pixels | None,
) -> NodeDataset:
    """Return the dataset of a deployment as its server sees it.

    Args:
        setup: The settings of all machines.
        counts: The number of examples of each site.
        test: The server's test set, if any.
        test_counts: The number of test examples of each site, if it is known.
        learnt: Descriptions of the statistics that the sites have computed from their examples.
        scaling: The normalization of images that the model applies, if any.
    """
    client_ids = np.repeat(np.arange(setup.num_clients), counts)
    preprocessing, learnt = merge_learnt(_choose_preprocessing(setup, test), learnt)
    return NodeDataset(
        "on_nodes",
        *create_placeholder_examples(len(client_ids), setup.shape, setup.num_classes),
        None if test is None else test.x_train,
        None if test is None else test.y_train,
        num_classes=setup.num_classes,
        client_ids=client_ids,
        here=(),
        preparation=preprocessing,
        learnt=learnt,
        set_aside=(),
        ties=None if test_counts is None else _group_placeholders(counts, test_counts),
        scaling=scaling,
        origin=DataOrigin(is_structured=setup.is_structured),
        stated_shape=setup.shape if setup.is_structured else None,
        schema=None if test is None else infer_schema(test),
    )


def choose_server_scaling(
    test: Dataset | None, are_sites_known: bool, has_images: bool, channels: int
) -> Pixels | None:
    """Return the normalization of images: the sites' once they are known, else the test set's."""
    if has_images:
        return IMAGENET_BY_CHANNELS[channels]
    return None if are_sites_known or test is None else get_image_normalization(test)


def _choose_preprocessing(setup: SharedSetup, test: Dataset | None) -> Preparation | None:
    """Return the shared preprocessing, with what the server's test table adds to it."""
    shared = convert_to_preprocessing(setup.columns)
    if test is None:
        return shared
    if shared is None:
        return build_unscaled_table_metadata(test.preparation, setup.num_classes)
    if test.preparation is None:
        return shared
    return replace(shared, notation=shared.notation | test.preparation.notation)


def _group_placeholders(counts: Sequence[int], test_counts: Sequence[int]) -> Ties:
    """Return a training and a test group for each site, so that a split has the reported sizes."""
    sizes = np.column_stack([np.subtract(counts, test_counts), test_counts]).ravel()
    groups = np.repeat(np.arange(len(sizes)), sizes)
    return Ties(groups, (groups % 2).astype(np.float64)).take(np.arange(len(groups)))
