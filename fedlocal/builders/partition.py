"""Choose the labels by which a run's examples are split, and build or restore its partition."""

import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.builders.partitions_used import (
    Partition,
    digest,
    get_redundancy,
    load_npz,
    set_redundancy,
)
from fedlocal.data.dataset import Dataset, Ties
from fedlocal.data.flwr_partitioner import NATURAL_ID_PARTITIONERS, flwr_partition
from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs
from fedlocal.objective.network.forward import Task
from fedlocal.settings.named_clients import warn_of_ignored_client_ids
from fedlocal.settings.overrides import omit_keys
from fedlocal.settings.targets import instantiate_group
from fedlocal.settings.type_checks import is_bins_key_builtin
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_integer
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import PARTITION
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.user_code import read_signature

log = get_logger(__name__)
# The key that carries a resumed run's partition to every process that builds the run.
STORED_PARTITION_KEY = "_partition_"
# The bins of a numeric target under a partition by label, unless `partition.bins` is stated.
DEFAULT_BINS = 10
# Schemes whose clients differ by their classes.
LABEL_SCHEMES = (
    "classes_per_client",
    "dirichlet",
    "dirichlet_prior",
    "label_blocks",
    "niid_bench",
    "shards",
    "similarity",
)
# Likewise for `partition=flwr`.
_LABEL_PARTITIONERS = (
    "ContinuousPartitioner",
    "DirichletPartitioner",
    "DistributionPartitioner",
    "InnerDirichletPartitioner",
    "PathologicalPartitioner",
    "ShardPartitioner",
)

# The method that wraps the run's partition in the scheme `REDUNDANT`.
RI_SGD = "strategies._redundancy.ri_sgd"
REDUNDANT = "partitions.redundant"


def build_partition(cfg: DictConfig, dataset: Dataset, labels: NDArray[np.int64]) -> Partition:
    """Assign the training examples to `cfg.K` clients by the scheme in `cfg.partition`.

    `labels` [n] are the classes by which label-skew schemes split. Examples of one group, such as a
    patient's visits, stay together in such splits.

    Raises:
        ValueError: The scheme or its seed does not fit the data or the number of clients.
    """
    scheme, seed = _build_partition_function(cfg)
    is_by_client_id = _is_client_id_scheme(scheme)
    column = dataset.client_ids if is_by_client_id else labels
    # Structured examples may hide their labels.
    if not _has_classes(dataset) and _is_structured(dataset):
        kind = str(cfg.partition._target_).removeprefix("partitions.")
        base = str(OmegaConf.select(cfg.partition, "base._target_")).removeprefix("partitions.")
        if {kind, base} & {*LABEL_SCHEMES}:
            raise ValueError(
                f"partition={kind} splits by class, but dataset {dataset.name} has no labels 0, 1,"
                " ...: neither an attribute `targets`, nor such a last entry in its examples;"
                " partition=iid and partition=quantity need none"
            )
    ties = dataset.ties if column is labels else None
    if ties is not None and ties.count < len(labels):
        # All examples of a group go to the same client.
        column = ties.rarest(labels)
    else:
        ties = None
    if column is None:
        choice = f".name={name}" if (name := cfg.partition.get("name")) else "=natural"
        raise ValueError(
            f"partition{choice} needs client ids, and dataset {dataset.name} has none; use"
            " another partition, for example partition=dirichlet, or data with client_ids"
            + "; return a list of sets, or set that attribute"
            * dataset.origin.is_opened
        )
    try:
        read_signature(scheme).bind(column, cfg.K, seed=seed)
    except TypeError as error:
        raise ValueError(
            f"partition._target_={cfg.partition._target_} is called with (labels, num_clients,"
            f" seed=...), which fails: {error}"
        ) from error
    # These may explain why the split fails.
    warn_of_missing_skew(cfg, dataset, is_by_client_id)
    warn_of_ignored_client_ids(cfg, dataset, is_by_client_id)
    split = _add_copies(cfg, scheme)
    try:
        partition = Partition.of(split(column, cfg.K, seed=seed), cfg.K, len(column))
    except ValueError as error:
        what = "partition" if ties is None else f"partition of {ties.count} groups"
        raise ValueError(f"{what}: {error}".replace("num_clients", "K")) from error
    _check_no_copies_across_machines(cfg, dataset)
    _check_mixed_loaders(dataset, partition)
    return partition if ties is None else _expand_groups_to_examples(partition, ties)


def is_split_by_client_id(cfg: DictConfig) -> bool:
    """Return whether the configured partition splits by the examples' client ids, not labels."""
    return _is_client_id_scheme(_build_partition_function(cfg)[0])


def _expand_groups_to_examples(group_partition: Partition, example_groups: Ties) -> Partition:
    """Convert a partition of group indices, such as patients, to a partition of example indices.

    `example_groups` gives the group of each example. An index array that several clients share in
    `group_partition` is also one shared array in the result.
    """
    held = group_partition.chunks
    distinct = {id(chunk): chunk for chunks in held for chunk in chunks}
    rows = dict(zip(distinct, example_groups.examples(*distinct.values()), strict=True))
    partition = Partition.from_chunks([rows[id(chunk)] for chunk in chunks] for chunks in held)
    partition.num_filled = group_partition.num_filled
    return set_redundancy(partition, get_redundancy(group_partition))


def _build_partition_function(cfg: DictConfig) -> tuple[Any, int]:
    """Return the partition function, called as scheme(labels, K, seed=seed), and its seed.

    Raises:
        ValueError: The seed is negative, or a nested `partition.base` sets its own seed.
    """
    scheme = omit_keys(cfg.partition, ["bins"] * _has_bins_key(cfg.partition))
    partition_seed = scheme.get("seed")
    if partition_seed is not None and partition_seed < 0:
        raise ValueError(
            f"partition.seed must be a whole number >= 0 or null (None), got {partition_seed}"
        )
    group = scheme
    group_key = "partition"
    while isinstance(group, DictConfig):
        with open_dict(group):
            seed = group.pop("seed", None)
        if seed is not None and group_key != "partition":
            raise ValueError(
                f"{group_key}.seed={seed} would do nothing: a base partition uses the seed of the"
                f" partition that wraps it; set partition.seed={seed}"
            )
        group = group.get("base")
        group_key = f"{group_key}.base"
    seed = cfg.seed if partition_seed is None else partition_seed
    return instantiate_group("partition", scheme, _convert_="all"), seed


def _is_client_id_scheme(scheme: partial[Any] | Callable[..., Any]) -> bool:
    """Return whether a partition function, or the `base` that it wraps, splits by client ids."""
    if isinstance(scheme, partial):
        if scheme.func is flwr_partition:
            return scheme.keywords.get("name") in NATURAL_ID_PARTITIONERS
        base = scheme.keywords.get("base")
        return _is_client_id_scheme(base if base is not None else scheme.func)
    return next(iter(read_signature(scheme).parameters)) == "client_ids"


def _check_mixed_loaders(dataset: Dataset, partition: Partition) -> None:
    """Warn if the partition gives a client examples from torch `DataLoader`s with unequal options.

    Raises:
        ValueError: A client mixes other examples with those of a loader that has a weighted
            sampler, whose probabilities are defined only within that loader.
    """
    x = dataset.x_train
    if not isinstance(x, StreamedInputs) or dataset.here is not None:
        return
    examples = x.stream.examples
    if len(examples.sets) == 1 or not examples.loaders:
        return
    advice = "partition=natural without K keeps the loaders apart"
    differing = set[str]()
    for client, rows in enumerate(partition):
        indices = np.unique(examples.find_dataset_indices(x.rows[rows]))
        sets = [examples.sets[at] for at in indices.tolist()]
        weighted = [one for one in sets if one.options and one.options.weights is not None]
        if weighted and len(sets) > 1:
            raise ValueError(
                f"client {client} gets examples of {len(sets)} sets, but the sampler of"
                f" {weighted[0].name} has probabilities only for its own; {advice}"
            )
        first, *others = (
            {
                "collate_fn": one.collate,
                "drop_last": bool(one.options and one.options.drop_last),
                "draws per example": one.options.epoch_share if one.options else 1.0,
            }
            for one in sets
        )
        differing |= {key for other in others for key in first if other[key] != first[key]}
    if differing:
        log.warning(
            "the partition mixes DataLoaders that differ in %s, and the options of one loader then"
            " apply to examples of the others; %s",
            ", ".join(sorted(differing)),
            advice,
        )


def encode_stored_partition(folder: Path) -> str:
    """Return the partition file of a run as a text that an override can hold."""
    return b64encode(zlib.compress((folder / PARTITION).read_bytes())).decode()


def add_stored_partition(cfg: DictConfig, folder: Path) -> None:
    """Make the build of `cfg` use the partition of the run in `folder`, if it has stored one."""
    if (folder / PARTITION).is_file():
        with open_dict(cfg):
            cfg[STORED_PARTITION_KEY] = encode_stored_partition(folder)


def pop_stored_partition(cfg: DictConfig) -> Partition | None:
    """Remove from `cfg` and return the partition that `add_stored_partition` has added."""
    with open_dict(cfg):
        text = cfg.pop(STORED_PARTITION_KEY, None)
    with wrap_parse_errors(Path(PARTITION), "a partition", "run again in another folder"):
        file: Any = text and BytesIO(zlib.decompress(b64decode(text)))
        return load_npz(file) if text else None


def choose_partition(drawn: Partition, stored: Partition | None) -> Partition:
    """Return the stored partition if it is another split of the same examples, or else `drawn`."""
    if stored is None or digest(stored) == digest(drawn):
        return drawn
    # With other examples, the resume is refused by the digest of its data.
    counts = {(len(one), max(int(rows[-1]) for rows in one)) for one in (drawn, stored)}
    return stored if len(counts) == 1 else drawn


def get_partition_labels(dataset: Dataset) -> NDArray[np.int64]:
    """Return the label of each training example that label-skew partitions split by, [n].

    These are the dataset's separate `categories` if it has them, or else its class targets. Data
    with neither, as for regression, get all zeros.
    """
    if (categories := dataset.categories) is not None:
        return categories
    if not dataset.has_labels:
        return np.zeros(len(dataset.y_train), dtype=np.int64)
    return dataset.y_train.cpu().numpy()


def warn_of_label_mismatch(dataset: Dataset, task: Task | None) -> None:
    """Warn if the class targets of a batch differ from the labels used for partitioning.

    `task` holds the targets that were observed in a sample batch; None skips the check.
    """
    targets = None if task is None or task.has_labels or not dataset.has_labels else task.targets
    if targets is not None and targets.dim() == 1 and not targets.is_floating_point():
        log.warning(
            "the targets of a batch differ from the labels by which dataset %s is partitioned and"
            " its %d outputs are counted; list the classes in the Dataset's attribute `targets`",
            dataset.name,
            dataset.num_outputs,
        )


def _has_bins_key(partition_config: DictConfig) -> bool:
    """Return whether the group `partition` has a key `bins` that is not its scheme's argument."""
    return "bins" in partition_config and is_bins_key_builtin(partition_config)


def bin_targets(cfg: DictConfig, dataset: Dataset) -> NDArray[np.int64] | None:
    """Return each training target's quantile as a class, [n]; None if the targets get no bins.

    The rows of a group, such as a patient, get the class of their mean target.

    Raises:
        ValueError: The number of bins is invalid.
    """
    if (bins := _choose_bins(cfg, dataset)) is None:
        return None
    check_integer("partition.bins", bins, 2, "; for example partition.bins=10")
    if not _has_one_numeric_target(dataset):
        log.warning(
            "partition.bins=%d has no effect on dataset %s; it needs pairs of inputs and one"
            " numeric target on this machine",
            bins,
            dataset.name,
        )
        return None
    values = dataset.y_train.detach().cpu().double().numpy().ravel()
    if dataset.ties is not None:
        groups = dataset.ties.groups
        values = np.bincount(groups, values)[groups] / np.bincount(groups)[groups]
    labels = _assign_quantiles(values, bins)
    if (count := labels.max() + 1) < bins and _has_bins_key(cfg.partition):
        log.warning(
            "partition.bins=%d fills only %d of its bins, as equal targets share one", bins, count
        )
    return labels


def _assign_quantiles(values: FloatArray, bins: int) -> NDArray[np.int64]:
    """Number the nonempty quantile bins; equal values share the bin of their mean rank.

    >>> _assign_quantiles(np.array([9.0, 0.0, 0.0, 0.0, 0.0, 2.0]), 3).tolist()
    [1, 0, 0, 0, 0, 1]
    """
    _, codes, counts = np.unique(values, return_inverse=True, return_counts=True)
    ranks = counts.cumsum() - counts / 2
    quantiles = ranks * min(bins, len(values)) // len(values)
    return np.unique(quantiles, return_inverse=True)[1].astype(np.int64)[codes]


def warn_of_missing_skew(cfg: DictConfig, dataset: Dataset, is_by_client_id: bool) -> None:
    """Warn if a partition by label gets no labels, or if one by client ids gets bins."""
    is_numeric = _has_one_numeric_target(dataset)
    is_binned = is_numeric and _choose_bins(cfg, dataset) is not None
    if is_binned and is_by_client_id:
        log.warning(
            "partition.bins has no effect on clients that the data name; for label skew, add"
            " partition=dirichlet"
        )
    if is_binned or _has_classes(dataset):
        return
    if cfg.K == 1 or not (setting := _find_label_scheme(cfg.partition, "partition")):
        return
    remedies = {
        "partition=iid for equal shares": True,
        "partition.bins=10 to treat quantiles of the target as classes": is_numeric,
        "partition=natural for the dataset's own clients": dataset.client_ids is not None,
        "dataset.label=KEY to give conversations a class": dataset.name == "instructions",
    }
    log.warning(
        "%s splits by class, but %s have no class, so it creates no label skew; use %s",
        setting,
        "token windows" if dataset.has_token_targets else f"the examples of dataset {dataset.name}",
        ", or ".join(remedy for remedy, applies in remedies.items() if applies),
    )


def _find_label_scheme(group: object, key: str) -> str:
    """Return the setting that makes a partition, or its base, split by label; or ""."""
    if not isinstance(group, DictConfig):
        return ""
    kind = str(group.get("_target_")).removeprefix("partitions.")
    if kind in LABEL_SCHEMES:
        return f"{key}={kind}"
    if group.get("name") in _LABEL_PARTITIONERS:
        return f"{key}.name={group.name}"
    return _find_label_scheme(group.get("base"), f"{key}.base")


def _choose_bins(cfg: DictConfig, dataset: Dataset) -> int | None:
    if _has_bins_key(cfg.partition):
        return cfg.partition.bins
    needs_classes = _find_label_scheme(cfg.partition, "partition") and not _has_classes(dataset)
    return DEFAULT_BINS if needs_classes and _has_one_numeric_target(dataset) else None


def _has_classes(dataset: Dataset) -> bool:
    return dataset.has_labels or dataset.categories is not None


def _is_structured(dataset: Dataset) -> bool:
    """Return whether the examples are collated, or have numeric targets with several axes."""
    is_dense = dataset.num_classes is None and dataset.y_train.dim() > 2
    return is_dense or isinstance(dataset.x_train, CollatedInputs)


def _has_one_numeric_target(dataset: Dataset) -> bool:
    """Return whether this process knows one number to predict for each training example."""
    is_known = dataset.here is None and not _is_structured(dataset)
    return is_known and dataset.num_classes is None and dataset.y_train.shape[1:] == (1,)


def check_redundancy(value: Any) -> None:
    """Raise ValueError unless the value of the key `redundancy` is a number in [0, 1)."""
    if not (type(value) in (int, float) and 0 <= value < 1):
        raise ValueError(
            f"redundancy must be a number in [0, 1), got {value!r}; it is the fraction of the"
            " dataset that each client holds as copies, such as 0.25"
        )


def has_added_copies(cfg: DictConfig) -> bool:
    """Return whether the configured partition is wrapped in the scheme that adds copies."""
    return _is_ri_sgd(cfg) or cfg.redundancy > 0


def _add_copies(cfg: DictConfig, scheme: Callable[..., Any]) -> Callable[..., Any]:
    """Return the partition function `scheme`, with the copies that the run adds to it, if any.

    Raises:
        ValueError: Two settings add copies.
    """
    if not has_added_copies(cfg):
        return scheme
    redundancy = cfg.redundancy
    if redundancy and _is_ri_sgd(cfg):
        raise ValueError(
            f"redundancy={redundancy} and strategy=ri_sgd both add copies; use strategy=local_sgd,"
            " which is RI-SGD with this key, or set strategy.mu and redundancy=0"
        )
    if cfg.partition._target_ == REDUNDANT and redundancy:
        raise ValueError(
            f"redundancy={redundancy} and partition=redundant both add copies; choose a partition"
            " without copies, such as partition=iid, or set partition.mu and redundancy=0"
        )
    if cfg.partition._target_ == REDUNDANT:
        raise ValueError(
            "strategy=ri_sgd adds the copies of partition=redundant itself; choose a partition"
            " without copies and set strategy.mu, or use strategy=local_sgd"
        )

    def base(column: NDArray[Any], num_clients: int, seed: int) -> Partition:
        split = Partition.of(scheme(column, num_clients, seed=seed), num_clients, len(column))
        holders = np.bincount(np.concatenate([*split]), minlength=len(column))
        if redundancy and (holders != 1).any():
            raise ValueError(
                f"redundancy={redundancy} needs a partition that gives every example to exactly one"
                f" client, and this one copies {(holders > 1).sum()} and leaves out"
                f" {(holders == 0).sum()}; choose another partition, or use redundancy=0"
            )
        return split

    wrapper = OmegaConf.create({"_target_": REDUNDANT, "mu": redundancy or cfg.strategy.mu})
    return partial(instantiate_group("partition", wrapper, _partial_=True), base=base)


def _check_no_copies_across_machines(cfg: DictConfig, dataset: Dataset) -> None:
    """Raise ValueError if a deployment is configured to copy examples between clients.

    The check also applies on a server that holds no examples.
    """
    if dataset.here is None or cfg.K == 1:
        return
    if redundancy := cfg.redundancy:
        raise ValueError(
            f"dataset {dataset.name} cannot have the copies that redundancy={redundancy} makes,"
            " since its examples stay on their machines; use redundancy=0"
        )
    for group, target in (("strategy", RI_SGD), ("partition", REDUNDANT)):
        if OmegaConf.select(cfg, f"{group}._target_") == target and cfg[group].get("mu") != 0:
            raise ValueError(
                f"dataset {dataset.name} cannot have the copies that strategy=ri_sgd and"
                " partition=redundant make, since its examples stay on their machines; use"
                " strategy=local_sgd partition=natural"
            )


def describe_partition(config: Mapping[str, Any], choices: Mapping[str, str]) -> str:
    """Return the banner's phrase for the partition, which names the base of any copies.

    >>> describe_partition({"redundancy": 0.25}, {"partition": "shards"})
    'shards partition with redundancy 0.25'
    """
    name = f"{choices['partition']} partition"
    if redundancy := config["redundancy"]:
        return f"{name} with redundancy {redundancy:g}"
    settings = flatten(config)
    if settings.get("partition._target_") != REDUNDANT:
        return name
    base = settings.get("partition.base._target_", "iid").rpartition(".")[2]
    return f"{name} (base {base})"


def _is_ri_sgd(cfg: DictConfig) -> bool:
    return OmegaConf.select(cfg, "strategy._target_") == RI_SGD
