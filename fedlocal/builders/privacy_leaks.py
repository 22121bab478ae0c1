"""Find private examples that preprocessing or initial weights use, for the privacy accounting."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import inf
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from fedlocal.builders.data import VALIDATION_FRACTION_KEY
from fedlocal.builders.initial_weights import (
    locate_weights,
    read_checkpoint_guarantee,
    read_run_config,
)
from fedlocal.data.dataset import Dataset
from fedlocal.data.tables.public import read_public_column_metadata
from fedlocal.data.tables.source import RawTableDataset
from fedlocal.methods.simulation import AnySimulation
from fedlocal.migrations import read_stored
from fedlocal.rounds.evaluations.evaluated_model import has_per_client_models
from fedlocal.rounds.privacy import Privacy
from fedlocal.rounds.privacy.budget import BudgetExceeded, build_infinite_privacy_cost
from fedlocal.rounds.privacy.randomness import has_secret_key
from fedlocal.rounds.privacy_accounting import PrivacyCost
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.tensor_files import UNPROTECTED, get_dp_guarantee, read_dp_guarantee
from fedlocal.settings.known_keys import SHARED_DATASET_KEYS
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.files.run_layout import CHECKSUMS, PUBLIC_TEMPLATE, SUMMARY
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.flat_config import uses_differential_privacy

BUILTIN_DATASET_PREFIX = "fedlocal.data."
# Keys that locate the files of built-in datasets.
SOURCE_KEYS = ("_target_", "path", "root", "repo")


def find_splits_from_private_data(dataset: Dataset, loader_path: str) -> dict[str, bool]:
    """Return whether the sets "test" and "validation" hold the clients' examples, where known.

    `loader_path` is `cfg.dataset._target_`.
    """
    owned = {*dataset.set_aside}
    if dataset.test_client_ids is not None:
        owned.add("test")
    if isinstance(table := dataset.unprepared, RawTableDataset):
        trained = {sheet.path.resolve() for sheet in table.draft.rows.sheets}
        for name, rows in ("test", table.tests), ("validation", table.validation):
            files = {sheet.path.resolve() for sheet in rows.sheets} if rows else set()
            if rows and (rows.client_ids is not None or files & trained):
                owned.add(name)
    names = ("test", "validation") if loader_path.startswith(BUILTIN_DATASET_PREFIX) else owned
    return {name: name in owned for name in names}


def list_public_sets(
    sim: AnySimulation, privacy: Privacy | None, is_of_clients: Mapping[str, bool]
) -> list[str] | None:
    """Return the sets whose scores depend on no client's data; None without a secret key.

    `is_of_clients` is the result of `find_splits_from_private_data`.
    """
    if privacy is None or not isinstance(sim, Simulation) or not has_secret_key(sim):
        return None
    # A client's own model has no noise.
    if sim.has_personal or has_per_client_models(sim):
        return []
    names = "test", "validation"
    return [name for name in names if not is_of_clients.get(name, not privacy.assume_public)]


def find_preprocessing_privacy_costs(cfg: DictConfig, dataset: Dataset) -> Iterator[PrivacyCost]:
    """Yield a privacy cost if preprocessing used exact statistics of rows that may be private.

    An example is standardizing columns by their means and deviations.
    """
    source = dataset.preparation and cfg.dataset.get("preparation")
    if dataset.learnt:
        yield build_infinite_privacy_cost(dataset.learnt)
    elif source and uses_differential_privacy(cfg) and read_public_column_metadata(source).learnt:
        # A table's own statistics are recognized only by its file's name.
        advice = "there is no privacy cost if they come from the rows of other people"
        yield PrivacyCost("the statistics in dataset.preparation", None, advice)


def write_public_draft(folder: Path, draft: str) -> Path:
    """Write the draft of a table's public knowledge, unless the folder has one; return its path."""
    folder.mkdir(parents=True, exist_ok=True)
    # The user may have begun to fill it in.
    if not (path := folder / PUBLIC_TEMPLATE).exists():
        write_atomically(path, draft)
    return path


def describe_public_draft(path: Path) -> str:
    """Return the advice on the file of `write_public_draft`."""
    return (
        f"{path} lists the columns: fill in what is publicly known about them, and pass the file as"
        " dataset.preparation"
    )


@contextmanager
def write_draft_on_refusal(draft: str, folder: Path | None) -> Iterator[None]:
    """Write any draft of a table's public knowledge to the folder if a budget refuses the run."""
    try:
        yield
    except BudgetExceeded as error:
        if not draft or folder is None:
            raise
        advice = describe_public_draft(write_public_draft(folder, draft))
        raise BudgetExceeded(f"{error}. {advice}") from None


def find_pretraining_privacy_costs(cfg: DictConfig) -> Iterator[PrivacyCost]:
    """Yield the differential privacy cost already spent on training `model.initial_weights`.

    Nothing is yielded if this run is not private, has no initial weights, or has weights that were
    verifiably trained on other data. For weights of unknown provenance, epsilon is None.
    """
    if cfg.model.initial_weights is None or not uses_differential_privacy(cfg):
        return
    weights = locate_weights(cfg.model.initial_weights)
    folder = weights.parent
    if weights.is_dir():
        guarantee = read_checkpoint_guarantee(folder)
        summary = {"config": read_run_config(folder)}
    else:
        guarantee = read_dp_guarantee(weights)
        path = folder / SUMMARY
        summary = read_stored("summary", path) if path.is_file() else {}
    description = f"the initial weights, by the private run that wrote {weights}"
    if isinstance(source_dataset := (summary.get("config") or {}).get("dataset"), Mapping):
        if _has_same_source(source_dataset, cfg.dataset):
            description = f"the initial weights, by the run on the same data in {folder}"
            guarantee = guarantee or get_dp_guarantee(summary.get("privacy") or {}) or UNPROTECTED
        elif (
            (loader := cfg.dataset._target_) == source_dataset["_target_"]
            and loader.startswith(BUILTIN_DATASET_PREFIX)
            and "path" in source_dataset
        ):
            # Another path may hold a copy.
            guarantee = None
        elif weights.is_dir() or _has_matching_checksum(weights):
            return
    remedy = "weights trained on other data have no privacy cost"
    if guarantee is None:
        yield PrivacyCost(f"the initial weights {weights}, whose origin is unknown", None, remedy)
    elif guarantee.caveat and cfg.privacy.get("seed") is None:
        yield PrivacyCost(f"{description}, whose noise was not secret", inf, remedy)
    else:
        yield PrivacyCost(description, guarantee.epsilon, remedy, guarantee.delta)


def _has_matching_checksum(weights_file: Path) -> bool:
    """Return whether the checksums in a file's folder show that the folder's run wrote it."""
    try:
        verify_checksum(weights_file)
    except FileRefused:
        return False
    return weights_file.with_name(CHECKSUMS).exists()


def _has_same_source(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether two datasets' settings agree on where the examples come from.

    A key that only one of them has proves no difference: it may repeat the loader's default.
    """
    keys = {*first} & {*second} - {VALIDATION_FRACTION_KEY, *SHARED_DATASET_KEYS}
    if str(first["_target_"]).startswith(BUILTIN_DATASET_PREFIX):
        keys &= {*SOURCE_KEYS}

    def normalize(key: str, value: object) -> object:
        return Path(str(value)).expanduser().resolve() if key in ("path", "root") else str(value)

    return all(normalize(key, first[key]) == normalize(key, second[key]) for key in keys)
