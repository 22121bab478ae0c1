"""Notes on swept settings that are not shown, did not apply to some runs, or had no effect."""

from collections.abc import Iterable, Iterator, Sequence

from fedlocal.report.analysis.series import is_evaluation_metric
from fedlocal.report.names import DisplayNames
from fedlocal.report.notes.protocols import format_values_with_methods
from fedlocal.report.runs import FinishedRun, is_unfinished, read_hydra_yaml
from fedlocal.report.selection.columns import list_stated_keys
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import (
    NAME,
    REPORT_KEYS,
    STRATEGY,
    Settings,
    abridge_list,
    count_combinations,
    get_row_values,
    group_rows,
    is_determined,
)
from fedlocal.settings.per_strategy import PER_STRATEGY

# Keys and groups that name, time, evaluate or execute a run, and are not meant to change weights.
_NON_TRAINING_KEYS = (
    "name", "tracking", "checkpoint", "callbacks", "baselines", "hydra", PER_STRATEGY, *REPORT_KEYS,
    "clock", "evaluate", "goal", "metrics", "scoring", "diagnostics", "runtime", "device",
    "deterministic", "spill", "accumulate",
)  # fmt: skip
# The key of a run's fingerprint in a row of settings.
_MODEL = "final model"


def note_repeated_groups(groups: Sequence[Group], names: DisplayNames) -> list[str]:
    """Return notes on the runs that a table shows under each value of a key that they ignore."""
    first_settings = dict[int, Settings]()
    notes = dict[str, None]()
    for group in groups:
        settings = first_settings.setdefault(id(group.runs), group.settings)
        if keys := [key for key in settings if settings[key] != group.settings[key]]:
            method = names.format_value(STRATEGY, group.runs[0].get_setting(STRATEGY))
            key = names.format_keys(keys)[keys[0]]
            notes[f"The same runs of {method} are shown for each value of {key}."] = None
    return [*notes]


def note_implied_keys(
    groups: Sequence[Group], keys: Iterable[str], names: DisplayNames
) -> Iterator[str]:
    """Yield a note with the values of the keys that get no column, by method if possible."""
    methods = [names.format_value(STRATEGY, one.runs[0].get_setting(STRATEGY)) for one in groups]
    parts = list[str]()
    for key in keys:
        values = [group.all_settings[key] for group in groups]
        text = abridge_list([*filter(None, dict.fromkeys(values))])
        if len({*zip(methods, values, strict=True)}) == len({*methods}):
            text = format_values_with_methods(methods, values)
        parts.append(f"{key}: {text}")
    if parts:
        yield f"Other settings determine {'; '.join(parts)}. --columns KEY adds such a column."


def note_unapplied_keys(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note on stated keys that some options lack, as a strategy may `strategy.momentum`."""
    per_strategy = runs[0].get_setting(PER_STRATEGY).split(",")
    stated = list_stated_keys(runs)
    # Hydra's record lists the keys of an experiment file that a run's options lack.
    of_experiments = (run for run in runs if run.summary.get("choices", {}).get("experiment"))
    dropped = list[str]()
    for run in {str(run.summary["choices"]): run for run in of_experiments}.values():
        record = read_hydra_yaml(run.folder, "hydra") or {}
        dropped += record.get("hydra", {}).get("runtime", {}).get("dropped_keys", ())
    parts = [
        f"{', '.join(options)} did not get {key}"
        for key in dict.fromkeys(stated + dropped)
        if "." in key and not key.endswith("_") and key not in per_strategy
        if (options := _list_options_without_key(runs, key, stated))
    ]
    if parts:
        yield f"Not every option has every key: {'; '.join(parts)}."


def _list_options_without_key(
    runs: Sequence[FinishedRun], key: str, stated_keys: Sequence[str]
) -> list[str]:
    """Return texts such as "strategy=fedavg", from the first group that tells who lacks `key`."""
    lacking = [run for run in runs if not _has_key(run, key)]
    having = [run for run in runs if _has_key(run, key)]
    own_groups = [one for one in stated_keys if one.partition("@")[0] == key.partition(".")[0]]
    # An option may select that of another group, as a strategy selects its uplink.
    for group in (own_groups or stated_keys) if having else ():
        chosen = (run for run in lacking if group in run.summary.get("choices", ()))
        options = dict.fromkeys(run.get_setting(group) for run in chosen if group in run.stated)
        if options and options.keys().isdisjoint(run.get_setting(group) for run in having):
            return [f"{group}={option}" for option in options]
    return []


def _has_key(run: FinishedRun, key: str) -> bool:
    """Return whether a run's config has a dotted key; True if the run stored no config."""
    return key in run.settings or "config" not in run.summary or bool(run.get_setting(key))


def note_identical_weights(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield a note on swept settings whose values gave identical final models."""
    runs = [run for run in runs if run.summary.get("params_sha256")]
    runs = [run for run in runs if not run.diverged and not is_unfinished(run)]
    models = [*map(_fingerprint_models, runs)]
    if len({*models}) == len(runs):
        return
    keys = [key for key in list_stated_keys(runs) if not key.endswith("_")]
    varied = [key for key in keys if len({run.get_setting(key) for run in runs}) > 1]
    parts = list[str]()
    for key in (key for key in varied if key.partition(".")[0] not in _NON_TRAINING_KEYS):
        rows = [
            {one: run.get_setting(one) for one in varied} | {_MODEL: model}
            for run, model in zip(runs, models, strict=True)
            if _has_key(run, key)
        ]
        others = [one for one in varied if one != NAME and not is_determined(rows, one, [key])]
        ties = dict[tuple[str, ...], list[Settings]]()
        for indices in group_rows(rows, [_MODEL, *others]).values():
            if len(values := tuple(dict.fromkeys(rows[at][key] for at in indices))) > 1:
                ties.setdefault(values, []).extend(rows[at] for at in indices)
        for values, tied in ties.items():
            scope = _describe_scope(tied, [row for row in rows if row[key] in values], others)
            parts.append(f"{key}={abridge_list([value or 'null' for value in values])}{scope}")
    if parts:
        yield f"The final weights are identical for {'; '.join(parts)}."


def _fingerprint_models(run: FinishedRun) -> str:
    """Return the global model's digest, and the scores, which also tell personal models apart."""
    scores = {key: value for key, value in run.summary.items() if is_evaluation_metric(key)}
    return f"{run.summary['params_sha256']} {sorted(scores.items())}"


def _describe_scope(tied: list[Settings], rows: list[Settings], keys: Sequence[str]) -> str:
    """Return a suffix such as " with H=1" that selects the `tied` ones of all rows; "" for all."""
    if len(tied) == len(rows):
        return ""
    shared = [key for key in keys if tied[0][key] and count_combinations(tied, [key]) == 1]
    matching = group_rows(rows, shared)[get_row_values(tied[0], shared)]
    settings = " ".join(f"{key}={tied[0][key]}" for key in shared)
    return " in some runs" * (len(matching) > len(tied)) + f" with {settings}" * bool(settings)
