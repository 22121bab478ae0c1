"""Table notes on swept settings that did not apply to some runs, or that had no effect."""

from collections.abc import Iterator, Sequence

from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.report.analysis.comparison_keys import Settings, get_row_values
from fedlocal.report.analysis.series import is_evaluation_metric
from fedlocal.report.analysis.unequal import abridge_list
from fedlocal.report.overrides import (
    REPORT_KEYS,
    get_resolved_value,
    is_determined_by_key,
    is_unfinished,
    list_override_keys,
    parse_run_overrides,
)
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.hydra_records import read_hydra_record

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


def note_missing_keys(runs: list[FinishedRun]) -> list[str]:
    """Return a note on overrides that some runs ignored, as their config option lacks the key."""
    per_strategy = get_resolved_value(runs[0], PER_STRATEGY).split(",")
    override_keys = list_override_keys(runs)
    parts = [
        f"{', '.join(options)} did not get {key}"
        for key in dict.fromkeys([*override_keys, *_list_dropped_keys(runs)])
        if "." in key and not key.endswith("_") and key not in per_strategy
        if (options := _list_options_without_key(runs, key, override_keys))
    ]
    return [f"Not every option has every key: {'; '.join(parts)}."] if parts else []


def _list_dropped_keys(runs: list[FinishedRun]) -> Iterator[str]:
    """Yield the keys that an experiment sets, and that the options of some runs lack."""
    folders = {
        str(run.summary["choices"]): run.folder
        for run in runs
        if run.summary.get("choices", {}).get("experiment")
    }
    for folder in folders.values():
        record = read_hydra_record(folder, "hydra") or {}
        yield from record.get("hydra", {}).get("runtime", {}).get("dropped_keys", ())


def _list_options_without_key(
    runs: list[FinishedRun], key: str, override_keys: Sequence[str]
) -> list[str]:
    """Return the config options that lack `key`, each as "group=option".

    They belong to the first overridden config group that decides whether a run has the key.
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
            get_resolved_value(run, group) for run in chosen if group in parse_run_overrides(run)
        ]
        if options and {get_resolved_value(run, group) for run in having}.isdisjoint(options):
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


def note_identical_weights(runs: list[FinishedRun]) -> list[str]:
    """Return one note on the swept keys whose values gave identical final weights."""
    runs = [run for run in runs if run.summary.get("params_sha256")]
    runs = [run for run in runs if not run.diverged and not is_unfinished(run)]
    if len({*map(_fingerprint_models, runs)}) == len(runs):
        return []
    keys = [key for key in list_override_keys(runs) if not key.endswith("_")]
    varied = [key for key in keys if len({get_resolved_value(run, key) for run in runs}) > 1]
    parts = [
        part
        for key in varied
        if key.partition(".")[0] not in _NON_TRAINING_KEYS
        for part in _describe_equivalent_values(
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


def _describe_equivalent_values(
    runs: list[FinishedRun], key: str, varied: Sequence[str]
) -> Iterator[str]:
    """Yield each set of a key's values that gave identical weights in otherwise equal runs."""
    rows = [{one: get_resolved_value(run, one) for one in varied} for run in runs]
    others = [one for one in varied if one != "name" and not is_determined_by_key(rows, one, key)]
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
        scope = _describe_tied_settings(tied, [row for row in rows if row[key] in values], others)
        yield f"{key}={abridge_list([value or 'null' for value in values])}{scope}"


def _describe_tied_settings(tied: list[Settings], rows: list[Settings], keys: Sequence[str]) -> str:
    """Describe the settings that only the runs with identical weights (`tied`) have.

    The text is "" if all `rows` are tied.
    """
    if len(tied) == len(rows):
        return ""
    shared = [key for key in keys if tied[0][key] and len({row[key] for row in tied}) == 1]
    count = sum(get_row_values(row, shared) == get_row_values(tied[0], shared) for row in rows)
    settings = " ".join(f"{key}={tied[0][key]}" for key in shared)
    return " in some runs" * (count > len(tied)) + f" with {settings}" * bool(settings)
