"""Choose and check the labels by which a partition splits: classes, categories or quantiles."""

import numpy as np
from numpy.typing import NDArray
from omegaconf import DictConfig, OmegaConf

from fedlocal.config.type_checks import is_bins_key_builtin
from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.objective.network.forward import Task
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_integer
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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


def has_bins_key(partition_config: DictConfig) -> bool:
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
    if (count := labels.max() + 1) < bins and has_bins_key(cfg.partition):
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


def check_partition_labels(cfg: DictConfig, dataset: Dataset) -> None:
    """Refuse a partition by label of structured examples, whose labels may be hidden."""
    if _has_classes(dataset) or not _is_structured(dataset):
        return
    kind = str(cfg.partition._target_).removeprefix("partitions.")
    base = str(OmegaConf.select(cfg.partition, "base._target_")).removeprefix("partitions.")
    if {kind, base} & {*LABEL_SCHEMES}:
        raise ValueError(
            f"partition={kind} splits by class, but dataset {dataset.name} has no labels 0, 1, ...:"
            " neither an attribute `targets`, nor such a last entry in its examples; partition=iid"
            " and partition=quantity need none"
        )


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
    if has_bins_key(cfg.partition):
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
