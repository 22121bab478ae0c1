"""Find private examples that preprocessing or initial weights use, for the privacy accounting."""

from collections.abc import Iterator, Mapping
from math import inf
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from fedlocal.config.arguments import OF_EVERY_DATASET
from fedlocal.config.data import VALIDATION
from fedlocal.data.dataset import Dataset
from fedlocal.rounds.privacy.accounting import PrivacyCost
from fedlocal.rounds.privacy.leakage import non_private_cost
from fedlocal.utils.reading import read_json
from fedlocal.utils.run_layout import SUMMARY

OURS = "fedlocal.data."
# Keys that locate the files of built-in datasets.
FILES = ("_target_", "path", "root", "repo")


def find_held_out_sets(dataset: Dataset, target: str) -> tuple[str, ...] | None:
    """Return which sets were split off the clients' examples; None if a loader does not say.

    Args:
        dataset: The dataset.
        target: `_target_` of its loader.
    """
    return dataset.set_aside if target.startswith(OURS) or dataset.set_aside else None


def find_preprocessing_costs(dataset: Dataset) -> Iterator[PrivacyCost]:
    """Yield the privacy cost of the preprocessing statistics of the clients' examples."""
    if dataset.learnt:
        yield non_private_cost(dataset.learnt)


def find_initial_weight_costs(cfg: DictConfig) -> Iterator[PrivacyCost]:
    """Yield the privacy cost of the run behind the initial weights, if it had the same examples."""
    if cfg.model.initial_weights is None:
        return
    folder = Path(cfg.model.initial_weights).parent
    if not (folder / SUMMARY).is_file():
        return
    summary = read_json(folder / SUMMARY)
    before = (summary.get("config") or {}).get("dataset")
    if not isinstance(before, Mapping) or _identify_source(before) != _identify_source(cfg.dataset):
        return
    report = summary.get("privacy") or {}
    epsilon = report.get("epsilon")
    yield PrivacyCost(
        f"the initial weights, by the run on the same data in {folder}",
        inf if epsilon is None else float(epsilon),
        "weights trained on other data have no privacy cost",
        report.get("delta", 0.0),
    )


def _identify_source(dataset: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that identify the source of a dataset's examples."""
    ours = str(dataset["_target_"]).startswith(OURS)
    keys = FILES if ours else sorted({*dataset} - {VALIDATION, *OF_EVERY_DATASET})
    return {key: str(dataset.get(key)) for key in keys}
