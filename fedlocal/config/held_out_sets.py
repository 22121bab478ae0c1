"""Hold out examples of a configured dataset: a test fold, a test client or public inputs."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from omegaconf import DictConfig, open_dict
from torch import Tensor

from fedlocal.config.known_keys import SHARED_DATASET_KEYS
from fedlocal.config.type_checks import can_take_parameter, select_shared_settings
from fedlocal.data.dataset import Dataset
from fedlocal.data.folds import Fold, Site, split_off_test_set
from fedlocal.data.tables.unprepared import RawTableDataset
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

PUBLIC_KEY = "public_examples"
# Loader arguments: the test fraction, and explicit test rows that replace it. Loaders that fit
# their preprocessing are called a second time with these rows.
TEST_FRACTION_KEY = "test_fraction"
TEST_ROWS_KEY = "test_rows"


def choose_test_fold_or_client(cfg: DictConfig) -> Fold | Site | None:
    """Return the cross-validation fold or held-out client that replaces the test set, if any.

    Raises:
        ValueError: The settings ask for both, or the fold is invalid.
    """
    options = select_generic_dataset_options(cfg.dataset)
    folds = options.get("folds")
    fold = options.get("fold")
    client = options.get("held_out")
    if folds is None and fold is None:
        return None if client is None else Site(client)
    if client is not None:
        raise ValueError("dataset.folds and dataset.held_out both choose the test set; give one")
    seed = cfg.dataset.get("seed")
    return Fold(folds, fold, seed if isinstance(seed, int) else 0)  # type: ignore[arg-type]


def load_with_held_out_test_set(
    fold_or_client: Fold | Site, dataset_config: DictConfig, load: Callable[[DictConfig], Dataset]
) -> Dataset:
    """Load the dataset with a cross-validation fold or one client's examples as its test set.

    Args:
        fold_or_client: The fold or client to hold out.
        dataset_config: The dataset settings; their test split options are changed in place.
        load: Loads a dataset from such settings. It may be called a second time, to fit the
            preprocessing without the test examples.
    """
    if TEST_FRACTION_KEY in dataset_config:
        dataset_config[TEST_FRACTION_KEY] = 0.0
    full_dataset = load(dataset_config)
    if full_dataset.here is not None:
        raise ValueError("folds and held_out cannot be taken from examples on other machines")
    if isinstance(full_dataset.unprepared, RawTableDataset):
        full_dataset = replace(full_dataset.unprepared, tests=None)
    is_fold = isinstance(fold_or_client, Fold)
    ignores_ids = is_fold and full_dataset.has_optional_ids
    source = (
        replace(full_dataset, client_ids=None, client_names=None) if ignores_ids else full_dataset
    )
    test_rows = fold_or_client.select_test_rows(
        source, has_data_independent_preprocessing(full_dataset)
    )
    if str(dataset_config._target_).startswith("fedlocal.") and can_take_parameter(
        "dataset", dataset_config, TEST_ROWS_KEY
    ):
        with open_dict(dataset_config):
            dataset_config[TEST_ROWS_KEY] = test_rows.tolist()
        dataset = load(dataset_config)
        return dataset if is_fold else replace(dataset, test_client_ids=None)
    if full_dataset.learnt and not isinstance(full_dataset, RawTableDataset):
        refuse_deviation(
            "seen_examples",
            f"{', '.join(full_dataset.learnt)} are computed from all examples, including the test"
            " examples; state them, as dataset.normalize and dataset.preparation do",
        )
    return split_off_test_set(full_dataset, test_rows, is_fold)


def split_public_inputs(
    cfg: DictConfig, dataset: Dataset
) -> tuple[Tensor | None, tuple[Tensor, Tensor] | None]:
    """Split `dataset.public_examples` unlabeled inputs off the validation set, with a fixed seed.

    These inputs serve as public data, which the server and all clients may read.

    Returns:
        The public inputs, and the remaining validation pair (x, y). Each is None if it is empty.

    Raises:
        ValueError: The validation set has too few examples.
    """
    count = select_generic_dataset_options(cfg.dataset).get(PUBLIC_KEY)
    validation = to_optional_pair(dataset.x_val, dataset.y_val)
    if not count:
        return None, validation
    if dataset.here is not None:
        raise ValueError(
            f"dataset.{PUBLIC_KEY}={count} needs a validation set, and dataset=on_nodes has"
            " none; load the public inputs in the method's setup_server or setup_client"
        )
    size = 0 if validation is None else len(validation[0])
    if validation is None or not 0 < count <= size:
        raise ValueError(
            f"dataset.{PUBLIC_KEY}={count} takes its inputs from the validation set, which has"
            f" {format_count(size, 'example')}; raise dataset.validation_fraction, or take fewer"
        )
    x, y = validation
    shuffled_rows = np.random.default_rng(0).permutation(size)
    public, rest = map(np.sort, np.split(shuffled_rows, [count]))
    public_inputs = select_rows_keeping_lazy(x, public)
    if not len(rest):
        return public_inputs, None
    return public_inputs, (select_rows_keeping_lazy(x, rest), select_rows_keeping_lazy(y, rest))


def to_optional_pair(x: Tensor | None, y: Tensor | None) -> tuple[Tensor, Tensor] | None:
    """Return (x, y), or None if either is missing."""
    return None if x is None or y is None else (x, y)


def check_text_window_overlap(cfg: DictConfig, dataset: Dataset, config_key: str) -> None:
    """Refuse to hold out random windows of a text if the training windows nearly repeat them.

    From a stride of 10, the scores hardly change, and the run only warns. `config_key` is the
    setting that holds the windows out, for the message.
    """
    has_characters = dataset.num_tokens is not None and dataset.num_tokens == dataset.num_classes
    if has_characters and dataset.name in ("shakespeare", "tiny_shakespeare", "text", "leaf"):
        problem = (
            f"{config_key} holds out random windows, which overlap the training windows; the"
            " dataset's own test set with partition=natural has no overlap"
        )
        if cfg.dataset.get("stride", 1) < 10:
            refuse_deviation("seen_examples", problem)
        else:
            log.warning("%s", problem)


def select_generic_dataset_options(dataset_config: DictConfig) -> dict[str, Any]:
    """Return the dataset settings, such as `limit`, that fedlocal applies on the loader's behalf.

    A setting of `dataset_config` is left out if the loader accepts it as an argument.
    """
    return select_shared_settings("dataset", dataset_config, (*SHARED_DATASET_KEYS, "seed"))


def has_data_independent_preprocessing(dataset: Dataset) -> bool:
    """Return whether the dataset is a raw table whose preprocessing is independent of its rows.

    Its scaling and encoding are then given in advance, and reveal nothing about private examples.
    """
    return isinstance(dataset, RawTableDataset) and dataset.draft.is_public
