"""Table notes on swept settings that did not apply to some runs, or that had no effect."""

from collections.abc import Iterator, Sequence

from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.report.analysis.comparison_keys import Settings, get_row_values
from fedlocal.report.analysis.series import is_evaluation_metric
from fedlocal.report.analysis.unequal import abridge_list
from fedlocal.report.overrides import (
    REPORT_KEYS,
    get_run_setting_text,
    is_determined_by_key,
    is_unfinished,
    list_override_keys,
    parse_run_overrides,
)
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.hydra_records import read_hydra_yaml

# Keys and groups that name, time, evaluate or execute a run, and are not meant to change weights.
_NON_TRAINING_KEYS = (
    "name",
    "tracking",
    "checkpoint",
    "callbacks",
    "baselines",
    "hydra",
    PER_STRATEGY,
    *REPORT_KEYS,
    "clock",
    "evaluate",
    "goal",
    "metrics",
    "scoring",
    "diagnostics",
    "runtime",
    "device",
    "deterministic",
    "spill",
    "accumulate",
)


def list_unapplied_override_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a report note on config overrides that did not apply to all runs; else [].

    For example, `strategy.momentum` does not apply to the runs of a strategy without that setting.
    """
    per_strategy = get_run_setting_text(runs[0], PER_STRATEGY).split(",")
    override_keys = list_override_keys(runs)
    parts = [
        f"{', '.join(options)} did not get {key}"
        for key in dict.fromkeys([*override_keys, *_list_dropped_keys(runs)])
        if "." in key and not key.endswith("_") and key not in per_strategy
        if (options := _list_options_without_key(runs, key, override_keys))
    ]
    return [f"Not every option has every key: {'; '.join(parts)}."] if parts else []


def _list_dropped_keys(runs: list[FinishedRun]) -> Iterator[str]:
    """Yield the config keys that an experiment file sets, but that were dropped for some runs.

    A key is dropped if the run's chosen option, such as its strategy, has no such setting. The keys
    are read from the runs' Hydra records, and may repeat.
    """
    folders = {
        str(run.summary["choices"]): run.folder
        for run in runs
        if run.summary.get("choices", {}).get("experiment")
    }
    for folder in folders.values():
        record = read_hydra_yaml(folder, "hydra") or {}
        yield from record.get("hydra", {}).get("runtime", {}).get("dropped_keys", ())


def _list_options_without_key(
    runs: list[FinishedRun], key: str, override_keys: Sequence[str]
) -> list[str]:
    """Return the config choices, such as "strategy=fedavg", whose runs lack the setting `key`.

    `override_keys` lists all keys that the runs override. The choices come from the first config
    group among them that separates the runs with the setting from those without it. The result is
    empty if there is no such group.
    """
    lacking = [run for run in runs if not _has_key(run, key)]
    having = [run for run in runs if _has_key(run, key)]
    if not having or not lacking:
        return []
    root = key.partition(".")[0]
    root_groups = [one for one in override_keys if one.partition("@")[0] == root]
    # An option may select that of another group, as a strategy selects its uplink.
    for group in root_groups or override_keys:
        chosen = (run for run in lacking if group in run.summary.get("choices", ()))
        options = [
            get_run_setting_text(run, group) for run in chosen if group in parse_run_overrides(run)
        ]
        if options and {get_run_setting_text(run, group) for run in having}.isdisjoint(options):
            return [f"{group}={option}" for option in dict.fromkeys(options)]
    return []


def _has_key(run: FinishedRun, key: str) -> bool:
    """Return whether a run's config has a dotted key; True if the run stored no config."""
    if "config" not in run.summary or key in run.summary.get("choices", ()):
        return True
    node = run.summary["config"]
    for part in key.split("."):
        if not isinstance(node, dict) or part not in node:
            return False
        node = node[part]
    return True


def list_identical_weights_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a report note on swept settings whose values gave identical final models; else []."""
    runs = [run for run in runs if run.summary.get("params_sha256")]
    runs = [run for run in runs if not run.diverged and not is_unfinished(run)]
    if len({*map(_fingerprint_models, runs)}) == len(runs):
        return []
    keys = [key for key in list_override_keys(runs) if not key.endswith("_")]
    varied = [key for key in keys if len({get_run_setting_text(run, key) for run in runs}) > 1]
    parts = [
        part
        for key in varied
        if key.partition(".")[0] not in _NON_TRAINING_KEYS
        for part in _describe_values_with_same_weights(
            [run for run in runs if _has_key(run, key)], key, varied
        )
    ]
    return [f"The final weights are identical for {'; '.join(parts)}."] if parts else []


def _fingerprint_models(run: FinishedRun) -> str:
    """Return a fingerprint of a run's models: the global model's digest and the final metrics.

    The metrics reveal differences between personalized models, which the digest does not cover.
    """
    scores = {key: value for key, value in run.summary.items() if is_evaluation_metric(key)}
    return f"{run.summary['params_sha256']} {sorted(scores.items())}"


def _describe_values_with_same_weights(
    runs: list[FinishedRun], key: str, varied_keys: Sequence[str]
) -> Iterator[str]:
    """Yield a text "key=<values>" for each set of values that gave identical final model weights.

    `key` is the swept config key to examine, and `varied_keys` lists all keys that vary between the
    runs. Only runs that agree in their other settings are compared.
    """
    rows = [{one: get_run_setting_text(run, one) for one in varied_keys} for run in runs]
    others = [
        one for one in varied_keys if one != "name" and not is_determined_by_key(rows, one, key)
    ]
    rows_by_weights: dict[tuple[str, ...], list[Settings]] = {}
    for run, row in zip(runs, rows, strict=True):
        rows_by_weights.setdefault(
            (_fingerprint_models(run), *get_row_values(row, others)), []
        ).append(row)
    ties: dict[tuple[str, ...], list[Settings]] = {}
    for tied_rows in rows_by_weights.values():
        if len(values := tuple(dict.fromkeys(row[key] for row in tied_rows))) > 1:
            ties.setdefault(values, []).extend(tied_rows)
    for values, tied in ties.items():
        scope = _describe_runs_with_same_weights(
            tied, [row for row in rows if row[key] in values], others
        )
        yield f"{key}={abridge_list([value or 'null' for value in values])}{scope}"


def _describe_runs_with_same_weights(
    tied_settings: list[Settings], all_settings: list[Settings], keys: Sequence[str]
) -> str:
    """Return a suffix for a note, such as " with H=1", that says which runs had identical weights.

    Args:
        tied_settings: The settings of the runs whose final model weights were identical.
        all_settings: The settings of all compared runs. The suffix is "" if all of them are in
            `tied_settings`.
        keys: The config keys that the suffix may mention.
    """
    if len(tied_settings) == len(all_settings):
        return ""
    shared = [
        key
        for key in keys
        if tied_settings[0][key] and len({row[key] for row in tied_settings}) == 1
    ]
    count = sum(
        get_row_values(row, shared) == get_row_values(tied_settings[0], shared)
        for row in all_settings
    )
    settings = " ".join(f"{key}={tied_settings[0][key]}" for key in shared)
    return " in some runs" * (count > len(tied_settings)) + f" with {settings}" * bool(settings)
