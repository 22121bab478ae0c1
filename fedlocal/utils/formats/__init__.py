"""The version of the stored format, and the migrations from earlier formats.

Run folders, sweeps, checkpoints, ledgers, partitions and the states of nodes carry this number. The
formats and their steps are listed in `docs/reference/upgrading.md`.
"""

from collections.abc import Mapping, Sequence
from math import isnan, nan
from pathlib import Path
from typing import Any

from fedlocal._compat.import_hooks import find_current_name
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.reading import FileRefused

# Increment this for any change to stored data, and add a migration from the previous format.
FORMAT = 7
# Key of the loader version, for files that releases of fedlocal read differently;
# docs/reference/upgrading.md lists the differences.
LOADER_VERSION_KEY = "dataset.reading"
# Maps the version that added a setting, then the `_target_` that takes it, to the value that gives
# the legacy behavior. Runs that an earlier version began keep that value. The name of a config
# group stands for all custom components in that group.
LEGACY_SETTINGS: Mapping[tuple[int, ...], Mapping[str, Mapping[str, Any]]] = {
    (0, 3): {
        f"fedlocal.data.{name}": {"reading": 1}
        for name in ("imagefolder", "npz", "text", "text_csv")
    }
    # No loss had a context.
    | {"loss": {"_context_by_name_": None}},
    (0, 4): {
        # The warm-up of rate=warmup_cosine was multiplied into the cosine.
        "fedlocal.slots.inner.lr_schedules.CosineRate": {"after": 0},
        # Undefined scores were included in the means.
        "fedlocal.objective.metrics.MacroF1": {"absent": 0.0},
        "fedlocal.objective.metrics.R2": {"constant": True},
        # A loss had its context in any argument of this name.
        "loss": {"_context_by_name_": True},
        # Momentum and learning rates weighed the features in class means.
        "strategies.fedproto": {"by_steps": True},
        # A backslash began no escape, an empty cell was a class, and splits had few names.
        "fedlocal.data.text_csv": {"reading": 2},
        "fedlocal.data.huggingface": {"reading": 2},
    },
    (0, 5): {
        # Few names of files marked a split, and keys of a message were dropped.
        "fedlocal.data.tokens": {"reading": 1},
        "fedlocal.data.instructions": {"reading": 1},
        # Spellings of one name were different clients and classes.
        "fedlocal.data.npz": {"reading": 2},
        "fedlocal.data.imagefolder": {"reading": 2},
        "fedlocal.data.huggingface": {"reading": 3},
        "fedlocal.data.leaf": {"reading": 1},
        "fedlocal.data.csv": {"reading": 1},
    },
    (0, 6): {
        # JSON lines were raw text, and a .bin from numpy.save was raw uint16.
        "fedlocal.data.tokens": {"reading": 2},
        # Scripts without spaces were not split, and Parquet shards were joined by class number.
        "fedlocal.data.text_csv": {"reading": 5},
        "fedlocal.data.huggingface": {"reading": 4},
        "fedlocal.data.leaf": {"reading": 2},
        # A run could add codes and units to a columns.json whose statistics were without them.
        "fedlocal.data.on_nodes": {"reading": 1},
    },
    # Identifier columns were recognized by their names alone.
    (0, 7): {"fedlocal.data.huggingface": {"reading": 5}},
    # A validation folder next to the test folder was not read.
    (0, 9): {"fedlocal.data.imagefolder": {"reading": 3}},
    (0, 10): {
        # The key changes no result. A sweep's copy of conf/ needs it, so that a resume can set it.
        "fedlocal.flower.runtime.FlowerEngine": {"reuse": True},
        # SITE_test.csv was a client.
        "fedlocal.data.csv": {"reading": 2},
        # A validation folder that all clients share was not read.
        "fedlocal.data.imagefolder": {"reading": 4},
        # A file of class names could have any length.
        "fedlocal.data.on_nodes": {"reading": 2},
    },
}
# Keys that earlier versions did not store, with the default that describes their runs too.
# `deterministic` only chooses among kernels that cuDNN was free to take before.
LATER_DEFAULTS: Mapping[str, Any] = {
    "deterministic": True,
    "stop_at_steps": False,
    "batch_order": "round",
    "redundancy": 0,
}
# Prefixes of `_target_` values that are not user-defined components.
LIBRARY_TARGET_PREFIXES = ("fedlocal.", "strategies.", "partitions.", "torch.")
# Key of `partition` that keeps the clients' test examples of a run that began before 0.8.
LEGACY_CLIENT_TESTS_KEY = "_former_client_tests_"
# Key of `partition` with which the clients of a run that began before 0.10 hold out copies too.
COPIED_TESTS_KEY = "_copied_client_tests_"
LEGACY_PARTITION_KEYS = (LEGACY_CLIENT_TESTS_KEY, COPIED_TESTS_KEY)
# The release that added the key `redundancy`, and the marker of a user's variable of that name.
REDUNDANCY_ADDED_IN = (0, 9)
OWN_REDUNDANCY_KEY = "_own_redundancy_"
# Names of all settings that select legacy behavior.
LEGACY_SETTING_NAMES = frozenset(
    name for parts in LEGACY_SETTINGS.values() for settings in parts.values() for name in settings
) | {*LEGACY_PARTITION_KEYS, OWN_REDUNDANCY_KEY}


def check_format_version(path: Path, format_version: int) -> None:
    """Check that this version of fedlocal can read a file of format version `format_version`.

    Raises:
        FileRefused: Its format is newer than this program.

    >>> check_format_version(Path("origin.json"), FORMAT + 1)
    Traceback (most recent call last):
    fedlocal.utils.reading.FileRefused: origin.json was written by a later version of ...
    """
    if format_version > FORMAT:
        raise FileRefused(
            f"{path} was written by a later version of fedlocal (format {format_version}, this one"
            f" reads up to {FORMAT}); update fedlocal"
        )


def parse_major_minor(version: str) -> tuple[int, ...]:
    """Return the major and minor number of a version.

    >>> parse_major_minor("0.6.0.dev0+3f2a9c41d07e")
    (0, 6)
    """
    return tuple(map(int, version.split(".")[:2]))


def infer_writer_version(stated_version: str, format_version: int) -> str:
    """Return the version of fedlocal that really wrote a file, correcting a wrongly recorded one.

    `stated_version` is the fedlocal version recorded in the file, and `format_version` is its file
    format version.

    Releases up to 0.4 stated the version of the installed metadata, which may be that of later
    code. Release 0.n wrote format n, and releases from 0.5 on write format 5 or later.

    >>> infer_writer_version("0.5.0.dev0", 3), infer_writer_version("0.2.0", 2)
    ('0.3.0', '0.2.0')
    """
    return (
        f"0.{format_version}.0"
        if format_version < 5 and parse_major_minor(stated_version) >= (0, 5)
        else stated_version
    )


def update_target_paths(config: Any) -> Any:
    """Return a saved Hydra configuration with outdated `_target_` import paths brought up to date.

    >>> update_target_paths({"law": {"_target_": "fedlocal.clock.Pareto", "shape": 2}})
    {'law': {'_target_': 'fedlocal.rounds.clock.Pareto', 'shape': 2}}
    """
    if isinstance(config, list):
        return [update_target_paths(each) for each in config]
    if not isinstance(config, dict):
        return config
    target = config.get("_target_")
    renamed = {"_target_": find_current_name(target) or target} if isinstance(target, str) else {}
    return {key: update_target_paths(each) for key, each in config.items()} | renamed


def apply_legacy_settings(config: Any, version: str) -> Any:
    """Return a saved run configuration plus the options that restore an older release's behavior.

    `version` is the fedlocal version that began the run. In the example, the option `reading`
    selects the version of the data loader that this release had.

    >>> apply_legacy_settings({"dataset": {"_target_": "fedlocal.data.npz"}}, "0.2.0")
    {'dataset': {'_target_': 'fedlocal.data.npz', 'reading': 1}}
    """
    run_release = parse_major_minor(version)
    later = [settings for release, settings in LEGACY_SETTINGS.items() if run_release < release]
    for key in list_legacy_partition_keys(config, version):
        config = config | {"partition": config["partition"] | {key: True}}
    has_redundancy = isinstance(config, dict) and repr(config.get("redundancy", 0)) != "0"
    if has_redundancy and run_release < REDUNDANCY_ADDED_IN:
        config = config | {OWN_REDUNDANCY_KEY: True}
    return _add_legacy_settings(config, later) if later else config


def list_legacy_partition_keys(config: Any, version: str) -> list[str]:
    """Return the keys of `partition` with which an old run keeps its clients' test sets.

    Args:
        config: The run's saved configuration.
        version: The fedlocal version that began the run.
    """
    settings = flatten(config) if isinstance(config, dict) else {}
    scheme = settings.get("partition._target_")
    if scheme is None or settings.get("evaluate.clients", False) is False:
        return []
    release = parse_major_minor(version)
    keys = list[str]()
    if release < (0, 8) and _may_have_other_named_tests(config):
        keys.append(LEGACY_CLIENT_TESTS_KEY)
    if release < (0, 10) and _may_have_copies(config):
        keys.append(COPIED_TESTS_KEY)
    return keys


def _may_have_other_named_tests(config: dict[str, Any]) -> bool:
    """Return whether versions before 0.8 may have divided a test set with client ids otherwise.

    There, only `partition=natural` gave a client the test examples with its id, and the strategy
    `ri_sgd` added the test examples for the data that a client had copied from others.
    """
    if config["partition"]["_target_"].endswith(".natural"):
        return _is_ri_sgd(config)
    return _may_use_scheme(config, (".natural", "NaturalIdPartitioner"))


def _may_have_copies(config: dict[str, Any]) -> bool:
    """Return whether a run's partition may be one of `partitions.redundant`."""
    is_wrapped = bool(config.get("redundancy")) or _is_ri_sgd(config)
    return is_wrapped or _may_use_scheme(config, (".redundant",))


def _is_ri_sgd(config: dict[str, Any]) -> bool:
    return str(flatten(config).get("strategy._target_")).endswith(".ri_sgd")


def _may_use_scheme(config: dict[str, Any], endings: tuple[str, ...]) -> bool:
    """Return whether a run's partition names such a scheme, or a function of the user's."""
    return any(
        str(value).endswith(endings)
        or (key.endswith("_target_") and not str(value).startswith(LIBRARY_TARGET_PREFIXES))
        for key, value in flatten(config["partition"]).items()
    )


def find_missing_legacy_settings(config: Any) -> dict[str, Any]:
    """Return the backward-compatibility options that a saved configuration lacks, by dotted key.

    Each value reproduces the behavior from before the option was first added. In the example,
    `reading` is the version of the data loader.

    >>> find_missing_legacy_settings({"dataset": {"_target_": "fedlocal.data.leaf"}})
    {'dataset.reading': 1}
    """
    stored = flatten(config)
    completed = flatten(_add_legacy_settings(config, [*LEGACY_SETTINGS.values()]))
    return {key: value for key, value in completed.items() if key not in stored}


def _add_legacy_settings(
    config: Any,
    settings_by_release: Sequence[Mapping[str, Mapping[str, Any]]],
    parent_key: str = "",
) -> Any:
    """Return a saved configuration with options added that restore an older release's behavior.

    Args:
        config: A run's saved Hydra configuration, or a nested part of it.
        settings_by_release: One table for each release after the one that began the run, oldest
            first. A table maps a component's `_target_` path to the option values that undo the
            release's changes.
        parent_key: The key of `config` in its parent, such as "loss". A user-defined component is
            looked up in the tables by this key instead of its `_target_`.
    """
    if isinstance(config, list):
        return [_add_legacy_settings(each, settings_by_release) for each in config]
    if not isinstance(config, dict):
        return config
    target = str(config.get("_target_"))
    name = find_current_name(target) or target
    component = name if name.startswith(LIBRARY_TARGET_PREFIXES) else parent_key
    # The first change after the run began tells what was done then.
    legacy = {
        key: value
        for each in reversed(settings_by_release)
        for key, value in each.get(component, {}).items()
    }
    if "reading" in legacy and config.get("reading") in range(1, legacy["reading"]):
        # A run that asked for a still earlier reading, or began with it, keeps that one.
        del legacy["reading"]
    return {
        key: _add_legacy_settings(each, settings_by_release, key) for key, each in config.items()
    } | legacy


def mask_diverged_metrics(row: dict[str, Any]) -> dict[str, Any]:
    """Return a round's metrics with all test or validation values NaN if that split's loss is NaN.

    This corrects runs saved in file formats 1 and 2, which scored a diverged model as if it always
    predicted the first class.

    >>> mask_diverged_metrics({"test_loss": nan, "test_accuracy": 0.9})
    {'test_loss': nan, 'test_accuracy': nan}
    """
    diverged = [name for name in ("test_", "validation_") if isnan(row.get(f"{name}loss") or 0)]
    return {
        key: nan if value is not None and key.startswith(tuple(diverged)) else value
        for key, value in row.items()
    }
