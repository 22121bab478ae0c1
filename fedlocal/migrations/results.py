"""Migrate the results of a run: its metrics, its summary, and the history in its checkpoint."""

import re
from collections.abc import Mapping, Sized
from functools import cache
from hashlib import sha256
from importlib.resources import files
from math import isclose, isfinite, isnan, nan
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

from fedlocal.migrations.rules import (
    LOST_CLIENTS_RULE,
    RULES,
    SHOWN_BY_DIGEST,
    SPLIT_RULE,
    has_lost_clients,
    list_later_corrections,
    parse_release,
)
from fedlocal.migrations.settings import translate_targets
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.reading import read_json, require_regular_file, wrap_parse_errors
from fedlocal.utils.files.run_layout import LEDGER, PARTITION, PREPARATION
from fedlocal.utils.flat_config import flatten

Content = dict[str, Any]

# Recipes that deviated from their papers before 0.6, which their runs did not record.
_INCOMPARABLE_RECIPES = (
    "fedmlb_cifar100", "fednova_cifar10", "fl_simulator_cifar10", "mcmahan_mnist", "moon_cifar10",
    "niid_bench_cifar10", "pfllib_label_skew", "reddi_emnist",
)  # fmt: skip
# The power of the target's scale in each built-in error, by `_target_`.
_ERROR_POWERS = {"fedlocal.MeanAbsoluteError": 1, "fedlocal.MeanSquaredError": 2}
_FILLING_SCHEMES = ("classes_per_client", "dirichlet", "niid_bench", "quantity")
_FILE_UNITS = "_file_units"
# The first release of each format whose number is not that of the release.
_FIRST_RELEASES = {6: (0, 7), 7: (0, 8), 8: (0, 11), 9: (0, 12)}


def verify_summary(path: Path) -> None:
    """Verify a summary's checksum. On Windows, 0.9 hashed the text before it gained CR LF."""
    content = require_regular_file(path).read_bytes()
    verify_checksum(path, sha256(content.replace(b"\r\n", b"\n")).hexdigest())


def _mask_diverged_metrics(row: Content) -> Content:
    """Return a row with all test or validation values NaN if the loss of that set is NaN.

    Formats 1 and 2 scored a diverged model as if it always predicted the first class.

    >>> _mask_diverged_metrics({"test_loss": nan, "test_accuracy": 0.9})
    {'test_loss': nan, 'test_accuracy': nan}
    """
    diverged = [name for name in ("test_", "validation_") if isnan(row.get(f"{name}loss") or 0)]
    return {
        key: nan if value is not None and key.startswith(tuple(diverged)) else value
        for key, value in row.items()
    }


def _mark_incomparable_recipe(summary: Content) -> Content:
    published = summary.get("published")
    version = summary.get("versions", {}).get("fedlocal")
    if not (isinstance(published, dict) and version and parse_release(version) < (0, 6)):
        return summary
    if published.get("recipe") not in _INCOMPARABLE_RECIPES:
        return summary
    reason = f"In fedlocal {version}, this recipe had deviations of unknown size."
    return summary | {"published": {"incomparable": [reason]} | published}


def _add_seed_caveat(privacy: Content) -> Content:
    """Up to 0.10, the noise came from the run's seed, unless the sites added it to their data."""
    caveat = "epsilon does not hold against anyone who knows or guesses the run's seed"
    return privacy if privacy.get("sites") else privacy | {"caveat": caveat}


def _add_seed_caveat_to_summary(summary: Content) -> Content:
    # A summary of `Result.save` has no versions, and no format by which to tell its release.
    if not (summary.get("privacy") and "versions" in summary):
        return summary
    return summary | {"privacy": _add_seed_caveat(summary["privacy"])}


def add_later_settings(summary: Content) -> Content:
    """Return a summary's configuration with the keys that its options have gained since.

    The default of an added key does what the option did before, unless `settings.py` has stated
    another value. A key that the user deleted stays absent.
    """
    # A user's file may still name a class by its module.
    config = translate_targets(summary["config"], {})
    removed = {str(one).partition("=")[0] for one in summary.get("overrides", ())}
    for group, option in summary.get("choices", {}).items():
        stored = config.get(group)
        defaults = _read_option_defaults(str(group), str(option))
        if isinstance(stored, dict) and stored.get("_target_", "") == defaults.get("_target_"):
            added = (key for key in defaults if key not in stored)
            later = {key: defaults[key] for key in added if f"~{group}.{key}" not in removed}
            config[group] = stored | later
    return config


@cache
def _read_option_defaults(group: str, option: str) -> Content:
    """Return the literal defaults in `conf/GROUP/OPTION.yaml`; {} unless the option is built in."""
    from omegaconf import OmegaConf

    file = files("fedlocal.conf") / group / f"{option}.yaml"
    if not (group.isidentifier() and option.isidentifier() and file.is_file()):
        return {}
    contents: Any = OmegaConf.to_container(OmegaConf.create(file.read_text(encoding="utf-8")))
    # An option that also sets top-level keys has its own keys under the name of its group.
    group_config = contents if "_target_" in contents else contents.get(group, {})
    return {
        key: value
        for key, value in (group_config if "_target_" in group_config else {}).items()
        if key != "defaults" and value != "???" and "${" not in str(value)
    }


def fill_errors_in_file_units(
    folder: Path, history: list[Content], summary: Content
) -> tuple[list[Content], Content]:
    """Return a run's history and summary with the errors in the file's units, which 0.9 added."""
    settings = flatten(summary.get("config", {}))
    powers = {
        key.split(".")[1]: _ERROR_POWERS[target]
        for key, target in settings.items()
        if re.fullmatch(r"metrics\.[^.]+\._target_", key) and str(target) in _ERROR_POWERS
    }
    if not powers or (scale := _read_target_scale(folder)) == 1:
        return history, summary
    is_built_in = str(settings.get("strategy._target_")).startswith(("strategies.", "fedlocal."))
    for score, power in powers.items():
        is_taken = f"metrics.{score}{_FILE_UNITS}._target_" in settings
        if not is_taken and (is_built_in or _confirms_factor(history, score, scale**power)):
            *history, summary = (_convert(row, score, scale**power) for row in (*history, summary))
    return history, summary


def _convert(row: Content, score: str, factor: float) -> Content:
    """Return a row in which each column of a score has its counterpart in the file's units."""
    name = re.escape(score)
    pattern = (
        rf"(best_|personal_)?(test|validation)_{name}|(global_)?client_(tuned_)?{name}(_[^_]+)"
    )
    filled = dict(row)
    for column, value in row.items():
        if match := re.fullmatch(pattern, column):
            statistic = match[5] or ""
            counterpart = f"{column.removesuffix(statistic)}{_FILE_UNITS}{statistic}"
            if row.get(counterpart) is None:
                filled[counterpart] = (
                    value if value is None or statistic == "_n" else value * factor
                )
    return filled


def _confirms_factor(history: list[Content], score: str, factor: float) -> bool:
    """Return whether the rounds with both values confirm a factor, as a `Method` may convert."""
    forms = "test_{}", "validation_{}", "client_{}_mean"
    pairs = [
        (row.get(form.format(score)), row.get(form.format(score + _FILE_UNITS)))
        for row in history
        for form in forms
    ]
    matches = [isclose(old * factor, new) for old, new in pairs if old and new and isfinite(new)]
    return bool(matches) and all(matches)


def _read_target_scale(folder: Path) -> float:
    """Return the divisor of a run's target; 1 without an intact record of its preprocessing."""
    try:
        verify_checksum(folder / PREPARATION)
        return float(read_json(folder / PREPARATION)["target"]["scale"])
    except OSError, ValueError, KeyError, TypeError:
        return 1.0


def drop_unmet_split_rule(folder: Path, summary: Content) -> Content:
    """Return a summary without the rule `split` if the run's partition shows that it is today's."""
    import numpy as np

    rules = summary.get("superseded_rules", ())
    # A run that has continued was labelled by a comparison of both partitions.
    version = summary.get("versions", {}).get("fedlocal", "0.1.0")
    if SPLIT_RULE not in rules or parse_release(version) >= RULES[SPLIT_RULE].corrected_in:
        return summary
    settings = flatten(summary["config"])
    scheme = {key.rpartition(".")[2]: settings[key] for key in settings if key[:10] == "partition."}
    name = str(scheme.get("_target_"))
    try:
        with np.load(require_regular_file(folder / PARTITION)) as file:
            sizes, num_classes = np.diff(file["chunk_offsets"]), file["label_histogram"].shape[1]
    except OSError, ValueError, KeyError, BadZipFile:
        return summary
    is_changed = (
        # Sizes count rows, whereas a scheme counts groups.
        (name.endswith(_FILLING_SCHEMES) and settings.get("dataset.group"))
        or (name.endswith(_FILLING_SCHEMES) and sizes.min() <= scheme.get("min_size", 10))
        # Only below this concentration can a class's share underflow.
        or (name.endswith("_prior") and scheme.get("alpha", 0.1) / num_classes < 0.1)
        or (num_classes == 1 and not name.endswith("quantity"))
        or not name.startswith(("partitions.", "fedlocal."))
    )
    kept = [rule for rule in rules if rule != SPLIT_RULE or is_changed]
    return summary | {"superseded_rules": kept}


def add_lost_clients_rule(folder: Path, history: list[Content], summary: Content) -> Content:
    """Return a summary with the rule `lost_clients` if the ledger of a run on Flower shows it."""
    import numpy as np

    ledger = _read_ledger_entries(folder, ["steps", "members"]) if "sites" in summary else {}
    steps = np.split(ledger["steps"], ledger["members"].cumsum()[:-1]) if len(ledger) == 2 else []
    if not (steps and has_lost_clients(summary["config"], history, steps)):
        return summary
    return summary | {"superseded_rules": [*summary.get("superseded_rules", ()), LOST_CLIENTS_RULE]}


def are_groups_missing(summary: Mapping[str, Any], stored_groups: Sized) -> bool:
    """Return whether a run had groups of rows that its predictions lack, as they do up to 0.10."""
    has_groups = bool(summary.get("config", {}).get("dataset", {}).get("group"))
    return has_groups and not len(stored_groups)


def list_unfinished_rules(origin: Content, record: Any) -> list[str]:
    """Return the superseded rules of an unfinished run, by its origin and any `RunRecord`."""
    settings = flatten(origin["config"])
    kept = [
        name for name in getattr(record, "superseded_rules", ()) if RULES[name].may_apply(settings)
    ]
    return [name for name in RULES if name in (*origin.get("superseded_rules", ()), *kept)]


def list_saved_result_rules(folder: Path, summary: Content, record: Any) -> list[str]:
    """Return the superseded rules of a folder of `Result.save`, whose `config` has only labels.

    Args:
        folder: The folder.
        summary: Its summary, which has no format.
        record: Its `RunRecord`. Releases before 0.8 saved none, so that no rule can be excluded.
    """
    ledger = _read_ledger_entries(folder, ["round_index", "format", "examples", "batch_size"])
    if record is None:
        number = int(ledger.get("format", 1)) if ledger else max(_FIRST_RELEASES)
        release = _FIRST_RELEASES.get(min(number, max(_FIRST_RELEASES)), (0, number))
        shown_elsewhere = *SHOWN_BY_DIGEST, LOST_CLIENTS_RULE
        return [name for name in list_later_corrections(release) if name not in shown_elsewhere]
    names = {*list_later_corrections(parse_release(record.version)), *record.superseded_rules}
    batch_size = int(ledger.get("batch_size", 0))
    settings = {key: text.removeprefix("part of ") for key, text in record.settings.items()} | {
        "evaluate.clients": any(key.startswith("client_") for key in summary),
        "batch_size": batch_size,
        # Copies widen the batches. Full batches do not show them.
        "redundancy": "examples" in ledger and ledger["examples"].max() > batch_size,
        # Any call may have run the user's code.
        "call._target_": "own",
    }
    for link in ("uplink", "downlink"):
        compressor = record.settings.get(f"strategy.{link}", "Identity")
        settings[f"{link}.compressor._target_"] = f"fedlocal.{compressor}"
    # The record shows this rule itself.
    shown = {"loader_passes"}.intersection(record.superseded_rules)
    return [
        n for n, rule in RULES.items() if n in shown or (n in names and rule.may_apply(settings))
    ]


def _read_ledger_entries(folder: Path, keys: list[str]) -> Mapping[str, Any]:
    """Return those of these arrays that a ledger has; {} without an intact ledger."""
    import numpy as np

    try:
        with wrap_parse_errors(folder / LEDGER, "a ledger"), np.load(folder / LEDGER) as file:
            return {key: file[key] for key in keys if key in file}
    except OSError, ValueError:
        return {}


STEPS = (
    # metrics.csv has no number, and the step changes no row of a later format.
    ("metrics", 3, lambda table: table | {"rows": [*map(_mask_diverged_metrics, table["rows"])]}),
    ("ledger", 8, lambda ledger: ledger | {"gradients": 1}),
    ("summary", 6, _mark_incomparable_recipe),
    ("summary", 8, _add_seed_caveat_to_summary),
    ("guarantee", 8, _add_seed_caveat),
)
