"""Find private examples that preprocessing or initial weights use, for the privacy accounting."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from fedlocal.config.arguments import SHARED_DATASET_KEYS
from fedlocal.config.data import VALIDATION_FRACTION_KEY
from fedlocal.data.dataset import Dataset
from fedlocal.rounds.privacy.accounting import PrivacyCost
from fedlocal.rounds.privacy.leakage import build_non_private_cost
from fedlocal.runs.results.model_privacy import UNPROTECTED, get_guarantee, read_guarantee
from fedlocal.utils.checksums import check_unchanged
from fedlocal.utils.reading import FileRefused, read_json
from fedlocal.utils.run_layout import CHECKSUMS, SUMMARY
from fedlocal.utils.secret_files import is_private

BUILTIN_DATASET_PREFIX = "fedlocal.data."
# Keys that locate the files of built-in datasets.
SOURCE_KEYS = ("_target_", "path", "root", "repo")


def find_held_out_sets(dataset: Dataset, target: str) -> tuple[str, ...] | None:
    """Return which sets were split off the clients' examples; None if a loader does not say.

    Args:
        dataset: The dataset.
        target: `_target_` of its loader.
    """
    return (
        dataset.set_aside
        if target.startswith(BUILTIN_DATASET_PREFIX) or dataset.set_aside
        else None
    )


def find_preprocessing_costs(dataset: Dataset) -> Iterator[PrivacyCost]:
    """Yield the privacy cost of the preprocessing statistics of the clients' examples."""
    if dataset.learnt:
        yield build_non_private_cost(dataset.learnt)


def find_initial_weight_costs(cfg: DictConfig) -> Iterator[PrivacyCost]:
    """Yield the privacy cost of the run behind the initial weights, unless it had other data."""
    if cfg.model.initial_weights is None or not is_private(cfg):
        return
    weights = Path(cfg.model.initial_weights)
    folder = weights.parent
    guarantee = read_guarantee(weights)
    summary = read_json(folder / SUMMARY) if (folder / SUMMARY).is_file() else {}
    description = f"the initial weights, by the private run that wrote {weights}"
    if isinstance(source_dataset := (summary.get("config") or {}).get("dataset"), Mapping):
        if _identify_source(source_dataset) == _identify_source(cfg.dataset):
            description = f"the initial weights, by the run on the same data in {folder}"
            guarantee = guarantee or get_guarantee(summary.get("privacy") or {}) or UNPROTECTED
        elif _is_from_folder(weights):
            return
    remedy = "weights trained on other data have no privacy cost"
    if guarantee is None:
        yield PrivacyCost(f"the initial weights {weights}, whose origin is unknown", None, remedy)
    else:
        yield PrivacyCost(description, guarantee.epsilon, remedy, guarantee.delta)


def _is_from_folder(weights: Path) -> bool:
    """Return whether a checksum shows that the run in the file's folder wrote the file."""
    try:
        check_unchanged(weights)
    except FileRefused:
        return False
    return weights.with_name(CHECKSUMS).exists()


def _identify_source(dataset: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that identify the source of a dataset's examples."""
    is_builtin = str(dataset["_target_"]).startswith(BUILTIN_DATASET_PREFIX)
    keys = (
        SOURCE_KEYS
        if is_builtin
        else sorted({*dataset} - {VALIDATION_FRACTION_KEY, *SHARED_DATASET_KEYS})
    )
    return {key: str(dataset.get(key)) for key in keys}
