"""Load and cache the dataset of a configuration, and hold out its test and validation sets."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

import numpy as np
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import InterpolationResolutionError
from torch import Tensor

from fedlocal.builders.clients import build_client_test_sets, build_clients, is_validation_only
from fedlocal.builders.components import has_explicit_loss
from fedlocal.builders.data_function import DataFunction
from fedlocal.builders.model import import_custom_forward
from fedlocal.builders.partition import is_split_by_client_id
from fedlocal.builders.partitions_used import Partition
from fedlocal.data.clients.batches import list_batch_sizes
from fedlocal.data.clients.clients import are_all_clients_remote
from fedlocal.data.dataset import Dataset
from fedlocal.data.held_out import Fold, Site, hold_out_client_examples, split_off_test_set
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.opening import warn_of_random_eval_transforms
from fedlocal.data.loaders.custom import as_dataset
from fedlocal.data.stratified_split import split_off_validation_set, subsample_dataset
from fedlocal.data.tables.source import RawTableDataset
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.settings.known_keys import SHARED_DATASET_KEYS, has_custom_dataset_loader
from fedlocal.settings.named_clients import (
    fill_data_derived_settings,
    temporary_default_client_count,
)
from fedlocal.settings.overrides import omit_keys
from fedlocal.settings.targets import instantiate_group
from fedlocal.settings.type_checks import can_take_parameter, select_shared_settings
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import collect_warnings, get_logger, record_warnings
from fedlocal.utils.text import format_count

log = get_logger(__name__)


VALIDATION_FRACTION_KEY = "validation_fraction"
# Datasets by key, each with the warnings of loading it.
_Cache = dict[str, tuple[Dataset, dict[str, str]]]
# The last dataset and its configuration, for the next job; None where every job loads its own.
_dataset_cache: ContextVar[_Cache | None] = ContextVar("shared", default=None)
PUBLIC_KEY = "public_examples"
# The fraction that a run with `dataset.validation_only` holds out if it has no validation set.
DEFAULT_VALIDATION_FRACTION = 0.1
# Loader arguments: the test fraction, and explicit test rows that replace it. Loaders that fit
# their preprocessing are called a second time with these rows.
TEST_FRACTION_KEY = "test_fraction"
TEST_ROWS_KEY = "test_rows"


@contextmanager
def cache_datasets_across_jobs() -> Iterator[None]:
    """Within the context, reuse a built-in dataset across jobs with equal dataset settings.

    Jobs of a stacked sweep are prepared in one process, and a dataset may take seconds and
    hundreds of megabytes.
    """
    token = _dataset_cache.set({})
    try:
        yield
    finally:
        _dataset_cache.reset(token)


def build_dataset(
    cfg: DictConfig, preprocessing: str | None = None, data_function: DataFunction | None = None
) -> Dataset:
    """Load the dataset of `cfg.dataset`, with its splits and size limits.

    `preprocessing` is the JSON that a resumed run on a table has saved, and `data_function` is the
    user's own loader, if the job has imported it already.
    """
    if data_function is None and has_custom_dataset_loader(cfg.dataset):
        data_function = DataFunction(cfg)
    load = partial(_load_and_split_dataset, cfg, preprocessing, data_function)
    cache = _dataset_cache.get()
    # Datasets of users may keep a state.
    is_builtin = str(cfg.dataset._target_).startswith("fedlocal.data.")
    if preprocessing is not None or cache is None or not is_builtin:
        return load()
    if (key := OmegaConf.to_yaml(cfg.dataset, resolve=True)) not in cache:
        cache.clear()
    return _load_once(key, load)


def _load_once(key: str, load: Callable[[], Dataset]) -> Dataset:
    """Return the cached or else the loaded dataset; each job gets the warnings of its loading."""
    if (cache := _dataset_cache.get()) is None:
        return load()
    if key not in cache:
        with collect_warnings() as collected:
            cache[key] = load(), collected.messages
    dataset, messages = cache[key]
    record_warnings(messages)
    return dataset


def _load_and_split_dataset(
    cfg: DictConfig, preprocessing: str | None, data_function: DataFunction | None
) -> Dataset:
    """Do the work of `build_dataset` without a cache."""
    # The copy keeps its parent: a dataset may refer to the rest of the configuration.
    group = deepcopy(cfg.dataset)
    options = _select_generic_dataset_options(cfg.dataset)
    fraction = group[VALIDATION_FRACTION_KEY]
    if preprocessing is not None:
        with open_dict(group):
            # JSON may write any character by its code, and "${" would begin an interpolation.
            group.stored = preprocessing.replace("$", "\\u0024")
    test_part = choose_test_fold_or_client(cfg)
    limit = options.get("limit")
    train_limit = options.get("train_limit")
    load = partial(_call_loader, cfg, data_function)
    dataset = load(group) if test_part is None else _load_with_held_out(test_part, group, load)
    if not (isinstance(dataset.x_train, StreamedInputs) or are_all_clients_remote(dataset.here)):
        # A user's loader may give these keys another meaning.
        settings = options if data_function else cfg.dataset
        if settings.get("stream"):
            log.warning(
                "dataset.stream has no effect on %s, whose examples are loaded; it applies to"
                " folders of images, and to a function that returns torch Datasets",
                dataset.name,
            )
        elif settings.get("workers"):
            log.warning("dataset.workers has no effect without dataset.stream=true")
    is_image_folder = str(cfg.dataset._target_) == "fedlocal.data.imagefolder"
    if is_validation_only(cfg) and (dataset.x_val is None or isinstance(test_part, Site)):
        fraction = fraction or DEFAULT_VALIDATION_FRACTION
    if dataset.unprepared is not None and (fraction or (limit, train_limit) != (None, None)):
        # `fit_table_preprocessing` computes the inputs once the training examples are known.
        dataset = dataset.unprepared
    if dataset.x_val is not None and fraction:
        log.warning("dataset.validation_fraction=%s replaces the validation files", fraction)
        dataset = replace(dataset, x_val=None, y_val=None)
    elif dataset.x_val is not None and isinstance(test_part, Site):
        if is_image_folder or isinstance(dataset, RawTableDataset):
            log.warning(
                "the validation files are not used, since they may have examples of"
                " dataset.held_out=%s; dataset.validation_fraction=0.1 validates on the other"
                " clients",
                test_part.client,
            )
            dataset = replace(dataset, x_val=None, y_val=None)
    if fraction or isinstance(test_part, Fold):
        key = "dataset.validation_fraction" if fraction else "dataset.folds"
        _check_text_window_overlap(cfg, dataset, key)
        if dataset.origin.is_random:
            warn_of_random_eval_transforms(key)
    is_public = _has_data_independent_preprocessing(dataset)
    limit_size = partial(
        subsample_dataset, ignores_labels=is_public, by_client=not dataset.has_optional_ids
    )
    if limit is not None:
        # An image folder has the same training and test rows with and without its val folder.
        dataset = limit_size(dataset, limit, counts_validation=not is_image_folder)
    if fraction != 0:
        dataset = split_off_validation_set(dataset, fraction, is_public)
    if train_limit is not None:
        dataset = limit_size(dataset, train_limit, train_only=True)
    return dataset


def _call_loader(cfg: DictConfig, data_function: DataFunction | None, group: DictConfig) -> Dataset:
    """Call the loader with `group`, a modified copy of `cfg.dataset`, and convert its result."""
    generic = _select_generic_dataset_options(group)

    def needs_ids() -> bool:
        with temporary_default_client_count(cfg):
            return isinstance(choose_test_fold_or_client(cfg), Site) or is_split_by_client_id(cfg)

    def bind() -> tuple[Callable[[], Any], Callable[..., Dataset]]:
        options = {key: generic[key] for key in ("stream", "workers") if key in generic}
        options |= build_dataset_conversion_flags(cfg) if data_function else {}
        arguments = omit_keys(group, [VALIDATION_FRACTION_KEY, *generic])
        call = partial(instantiate_group, "dataset", arguments)
        return call, partial(as_dataset, name=group._target_, needs_ids=needs_ids, **options)

    if data_function is not None:
        return data_function.load(bind)
    call, to_dataset = bind()
    return to_dataset(call())


def _load_with_held_out(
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
        source, _has_data_independent_preprocessing(full_dataset)
    )
    is_builtin = str(dataset_config._target_).startswith("fedlocal.")
    if is_builtin and can_take_parameter("dataset", dataset_config, TEST_ROWS_KEY):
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


def load_data_and_fill_settings(
    cfg: DictConfig, unset_keys: Collection[str], load: Callable[[], Dataset]
) -> tuple[Dataset, str]:
    """Load the dataset, and return it with the result of `fill_data_derived_settings`.

    A dataset whose settings refer to `K` is loaded again with the decided value.
    """
    initial_settings = _format_dataset_settings(cfg)
    with temporary_default_client_count(cfg) if initial_settings is None else nullcontext():
        dataset = load()
    advice = fill_data_derived_settings(cfg, unset_keys, dataset)
    return dataset if _format_dataset_settings(cfg) == initial_settings else load(), advice


def _format_dataset_settings(cfg: DictConfig) -> str | None:
    """Return the dataset's settings as text; None if a reference cannot be resolved."""
    try:
        settings: Any = OmegaConf.to_container(cfg.dataset, resolve=True)
    except InterpolationResolutionError:
        return None
    if str(settings.get("_target_")).startswith("fedlocal."):
        # These loaders read it only for data that name no clients.
        settings.pop("num_clients", None)
    return repr(settings)


def build_dataset_conversion_flags(cfg: DictConfig) -> dict[str, bool]:
    """Return the flags with which `as_dataset` converts the result of a user's dataset loader.

    The flags say whether the batch size is 1, whether a forward function and a loss are configured,
    and whether the loss and the model are user-defined.
    """
    return {
        "is_single": max(list_batch_sizes(cfg.batch_size)) == 1,
        "has_forward": bool(import_custom_forward(cfg)),
        "has_loss": has_explicit_loss(cfg),
        "has_own_loss": has_explicit_loss(cfg) and not cfg.loss._target_.startswith("fedlocal."),
        "has_own_model": not str(OmegaConf.select(cfg, "model._target_")).startswith("fedlocal."),
    }


def fit_table_preprocessing(cfg: DictConfig, dataset: Dataset, partition: Partition) -> Dataset:
    """Return the dataset with its preprocessing fitted on the clients' training examples.

    Only a tabular dataset changes, and only if examples are held out for validation or to test the
    clients.
    """
    holds_out_tests = (
        cfg.evaluate.clients and build_client_test_sets(cfg, dataset, partition) is None
    )
    if holds_out_tests:
        _check_text_window_overlap(cfg, dataset, "evaluate.clients")
    raw_table = (dataset.unprepared or dataset) if holds_out_tests else dataset
    if not isinstance(raw_table, RawTableDataset):
        return dataset
    clients = build_clients(raw_table, partition)
    if holds_out_tests:
        clients, _ = hold_out_client_examples(clients, cfg.evaluate.client_fraction, cfg.seed)
    key = f"{id(raw_table)} trained on {sha256(clients.held.tobytes()).hexdigest()}"
    return _load_once(key, partial(raw_table.preprocess_splits, clients.held))


def build_dataset_hash_function(dataset: Dataset) -> Callable[[], str]:
    """Return a function that computes a hash of the dataset's training and test examples.

    The hash does not depend on the run's seed or on the partition among clients.
    """
    table = dataset.unprepared
    if not isinstance(table, RawTableDataset):
        sets = dataset.x_train, dataset.y_train, dataset.x_test, dataset.y_test
        sets += (dataset.client_tests or ())[:2]
        return partial(digest_array_contents, *(tensor for tensor in sets if tensor is not None))

    def hash_table_rows() -> str:
        from pandas.util import hash_pandas_object

        hash_frame: Any = hash_pandas_object
        frames = (rows.frame for rows in (table.draft.rows, table.tests) if rows is not None)
        return digest_array_contents(*(hash_frame(one, index=False).to_numpy() for one in frames))

    return hash_table_rows


def choose_test_fold_or_client(cfg: DictConfig) -> Fold | Site | None:
    """Return the cross-validation fold or held-out client that replaces the test set, if any.

    Raises:
        ValueError: The settings ask for both, or the fold is invalid.
    """
    options = _select_generic_dataset_options(cfg.dataset)
    folds = options.get("folds")
    fold = options.get("fold")
    client = options.get("held_out")
    if folds is None and fold is None:
        return None if client is None else Site(client)
    if client is not None:
        raise ValueError("dataset.folds and dataset.held_out both choose the test set; give one")
    seed = cfg.dataset.get("seed")
    return Fold(folds, fold, seed if isinstance(seed, int) else 0)  # type: ignore[arg-type]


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
    count = _select_generic_dataset_options(cfg.dataset).get(PUBLIC_KEY)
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


def _check_text_window_overlap(cfg: DictConfig, dataset: Dataset, config_key: str) -> None:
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


def _select_generic_dataset_options(dataset_config: DictConfig) -> dict[str, Any]:
    """Return the dataset settings, such as `limit`, that fedlocal applies on the loader's behalf.

    A setting of `dataset_config` is left out if the loader accepts it as an argument.
    """
    return select_shared_settings("dataset", dataset_config, (*SHARED_DATASET_KEYS, "seed"))


def _has_data_independent_preprocessing(dataset: Dataset) -> bool:
    """Return whether the dataset is a raw table whose preprocessing is independent of its rows.

    Its scaling and encoding are then given in advance, and reveal nothing about private examples.
    """
    return isinstance(dataset, RawTableDataset) and dataset.draft.is_public
