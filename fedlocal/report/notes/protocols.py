"""Notes on ineffective settings, and on the unequal conditions and protocols of methods."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from fedlocal.report.analysis.metrics import is_evaluation_metric
from fedlocal.report.names import DisplayNames
from fedlocal.report.notes.training_setup import (
    COMPARED_GROUPS,
    EXAMPLES_PER_STEP,
    TOTAL_STEPS,
    UNGROUPED,
    UNKNOWN,
    describe_learning_rate,
    describe_training_setup,
)
from fedlocal.report.runs import (
    FinishedRun,
    is_unfinished,
    read_hydra_yaml,
)
from fedlocal.report.selection.columns import (
    ComparisonKeys,
    is_always_condition_key,
    is_schedule_key,
    list_stated_keys,
)
from fedlocal.report.selection.groups import Group, list_settings
from fedlocal.report.settings import (
    MAX_LISTED,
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
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.text import is_number

# Share of the summed learning rates by which two runs may differ, since drops fall on whole rounds.
_RATE_TOLERANCE = 0.05
_LENGTH_ASPECTS = ("local steps", TOTAL_STEPS, "tokens")
# Each aspect of a protocol, with the keys and groups whose columns show it.
ASPECTS = {
    "client optimizer": ("inner", "strategy.momentum", "strategy.nesterov"),
    "Adam's betas": ("inner", "strategy.betas"),
    "optimizer state": ("inner", "strategy.buffers"),
    "weight decay": ("strategy.weight_decay",),
    "parameter groups": ("strategy.decayed", "inner.decayed"),
    "learning rate": ("lr", "strategy.lr", "rate"),
    "schedule": ("rate",),
    "clipping": ("clip_norm",),
    "client weights": ("strategy.weights", "mixing.weights"),
    **{key: (key,) for key in ("batch_size", "batch_order", *COMPARED_GROUPS)},
    EXAMPLES_PER_STEP: ("batch_size",),
    "H": ("H", "period", "strategy.period"),
    "local steps": (),
    TOTAL_STEPS: ("K", "participation", "sampling", "availability", "deadline", "faults"),
    "tokens": (),
    "budget": ("goal.target",),
}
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
            text = _format_values_with_methods(methods, values)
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
    models = list[str]()
    for run in runs:
        # The digest is that of the global model, and the scores also tell personal models apart.
        scores = {key: value for key, value in run.summary.items() if is_evaluation_metric(key)}
        models.append(f"{run.summary['params_sha256']} {sorted(scores.items())}")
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


def _describe_scope(tied: list[Settings], rows: list[Settings], keys: Sequence[str]) -> str:
    """Return a suffix such as " with H=1" that selects the `tied` ones of all rows; "" for all."""
    if len(tied) == len(rows):
        return ""
    shared = [key for key in keys if tied[0][key] and count_combinations(tied, [key]) == 1]
    matching = group_rows(rows, shared)[get_row_values(tied[0], shared)]
    settings = " ".join(f"{key}={tied[0][key]}" for key in shared)
    return " in some runs" * (len(matching) > len(tied)) + f" with {settings}" * bool(settings)


def note_unequal_schedules(rows: Sequence[Settings], keys: ComparisonKeys) -> Iterator[str]:
    """Yield a note if a schedule that only some methods use keeps them from being compared."""
    others = [key for key in keys.conditions if not is_schedule_key(rows, key)]
    for key in (key for key in keys.conditions if key not in others):
        if not keys._replace(conditions=others).is_swept_across_methods(rows, [key]):
            yield (
                f"runs with different schedules ({key}) are not compared, since a schedule can"
                f" decide the result; --compare {keys.method_keys[0]},{key} compares them"
            )
            return


def note_unequal_conditions(
    rows: Sequence[Settings], keys: ComparisonKeys, names: DisplayNames
) -> Iterator[str]:
    """Yield a note if methods are not compared because their data, attacks or the like differ."""
    by_method = ComparisonKeys(keys.method_keys[:1], [])
    methods = [names.format_settings(row, by_method.method_keys, "") for row in rows]
    parts = [
        f"{key}: {_format_values_with_methods(methods, (row[key] or 'none' for row in rows))}"
        for key in filter(is_always_condition_key, keys.conditions)
        if not by_method.is_swept_across_methods(rows, [key])
    ]
    if parts:
        yield f"Rows are not compared where they differ in {'; '.join(parts[:MAX_LISTED])}."


def note_unequal_training(
    groups: Sequence[Group], keys: ComparisonKeys, names: DisplayNames, with_length: bool
) -> list[str]:
    """Return notes on what differs between the methods of a condition, but is in no column.

    Examples are the optimizer, the weight decay and the number of local steps. The length of the
    runs counts only `with_length`; it does not matter for the time to a target.
    """
    rows = list_settings(groups)
    blocks = [block for block in keys.group_by_condition(rows) if len(block) > 1]
    protocols = {at: _merge_training_setups(groups[at]) for block in blocks for at in block}
    methods = {at: names.format_settings(rows[at], keys.method_keys, "") for at in protocols}
    conditions = [names.format_settings(rows[block[0]], keys.conditions) for block in blocks]
    parts: dict[str, list[str]] = {"also differ": [], "may differ": []}
    for aspect in dict.fromkeys(aspect for one in protocols.values() for aspect in one):
        values = {at: protocol.get(aspect, "") for at, protocol in protocols.items()}
        if aspect in _LENGTH_ASPECTS and not with_length:
            continue
        is_batch_size = all(values[at] == protocols[at]["batch_size"] for at in values)
        if aspect == EXAMPLES_PER_STEP and is_batch_size:
            continue
        showing = {*ASPECTS.get(aspect, aspect.split()[:1])}
        visible = [key for key in keys.method_keys if {key, key.split(".")[0]} & showing]
        # The first condition with each difference; "" stands for no difference.
        first_conditions = dict[str, str]()
        verb = "may differ"
        for block, condition in zip(blocks, conditions, strict=True):
            subgroups = group_rows([rows[at] for at in block], visible).values()
            value_sets = [{values[block[at]] for at in some} for some in subgroups]
            # The sum is named only where the steps of the busiest clients hide a difference.
            if aspect == TOTAL_STEPS and _may_differ({protocols[x]["local steps"] for x in block}):
                value_sets.clear()
            if any(len(one - {"", UNKNOWN}) > 1 for one in value_sets):
                verb = "also differ"
            texts = [values[at] for at in block]
            text = _format_values_with_methods((methods[at] for at in block), texts)
            first_conditions.setdefault(text * any(map(_may_differ, value_sets)), condition)
        if text := next(filter(None, first_conditions), ""):
            example = f", for example at {first_conditions[text]}" * (len(first_conditions) > 1)
            parts[verb].append(f"{aspect}{example}: {text}")
    for block, condition in zip(blocks, conditions, strict=True):
        if pairs := _find_unequal_rates({methods[at]: groups[at] for at in block}):
            example = f", for example at {condition}" * (len(blocks) > 1)
            parts["also differ"].append(f"learning rates at equal steps{example}: {pairs}")
            break
    return [f"The methods {verb} in {'; '.join(some)}." for verb, some in parts.items() if some]


class _LoggedRates:
    """The running sum of a run's learning rates, in units of its base learning rate."""

    def __init__(self, run: FinishedRun) -> None:
        base, self.schedule = describe_learning_rate(run)
        rows = [row for row in run.history if row.get("lr") is not None]
        rates = np.array([row["lr"] for row in rows], float)
        self.is_constant = bool(np.allclose(rates, rates[:1], atol=0))
        self.steps: FloatArray = np.array([0, *(row["local_steps"] for row in rows)], float)
        unit = float(base) if is_number(base) else 1.0
        self.sums: FloatArray = np.cumsum([0, *(rates * np.diff(self.steps))]) / (unit or 1.0)

    def differ_from(self, other: _LoggedRates) -> bool:
        """Return whether two runs differ in their learning rates, over the steps that both took."""
        if self.is_constant and other.is_constant:
            return False
        end = min(self.steps[-1], other.steps[-1])
        # A run logs one mean for each round, so the longer rounds limit the comparison.
        steps = min((run.steps[run.steps <= end] for run in (self, other)), key=len)
        sums = np.array([np.interp(steps, run.steps, run.sums) for run in (self, other)])
        return bool(np.ptp(sums, axis=0).max() > _RATE_TOLERANCE * sums.max())


def _find_unequal_rates(groups: dict[str, Group]) -> str:
    """Name the methods that logged other learning rates than the first with the same schedule."""
    first_by_schedule = dict[str, tuple[str, _LoggedRates]]()
    pairs = list[str]()
    for method, group in groups.items():
        name = method.replace(", ", " ") or "default"
        rates = _LoggedRates(group.runs[0])
        first_name, first_rates = first_by_schedule.setdefault(rates.schedule, (name, rates))
        if first_rates.differ_from(rates):
            pairs.append(f"{name} against {first_name}")
    return abridge_list(pairs)


def _may_differ(values: set[str]) -> bool:
    """Return whether the methods' values of an aspect differ, or may differ; "" does not apply."""
    known = values - {"", UNKNOWN}
    # An unknown decay, clipping or grouping of parameters counts only if other methods have any.
    return len(known) > 1 or (UNKNOWN in values and bool(known - {"none", UNGROUPED}))


def _merge_training_setups(group: Group) -> dict[str, str]:
    """Merge the aspects of a group's runs: numbers as "90 to 100", and others as "A or B"."""
    # A diverged run ends early, which the table shows.
    protocols = [
        describe_training_setup(run) | dict.fromkeys(_LENGTH_ASPECTS * run.diverged, "")
        for run in group.runs
    ]
    merged = dict[str, str]()
    for aspect in dict.fromkeys(aspect for one in protocols for aspect in one):
        values = {one.get(aspect, "") for one in protocols} - {""}
        values = values - {UNKNOWN} or values
        if len(values) > 1 and all(map(is_number, values)):
            merged[aspect] = f"{min(values, key=float)} to {max(values, key=float)}"
        else:
            merged[aspect] = " or ".join(sorted(values))
    return merged


def _format_values_with_methods(methods: Iterable[str], values: Iterable[str]) -> str:
    """Format each distinct nonempty value, followed by the methods that have it.

    >>> _format_values_with_methods("ABC", ["1", "2", "1"])
    '1 (A, C), 2 (B)'
    >>> _format_values_with_methods("ABCDE", "11211")
    '2 (C), otherwise 1'
    """
    by_value = dict[str, list[str]]()
    for method, value in dict.fromkeys(zip(methods, values, strict=True)):
        by_value.setdefault(value, []).append(method.replace(", ", " ") or "default")
    texts = {value: f"{value} ({abridge_list(some)})" for value, some in by_value.items() if value}
    most_common = max(by_value, key=lambda value: len(by_value[value]))
    if len(by_value[most_common]) >= MAX_LISTED and "" not in by_value:
        del texts[most_common]
        return f"{abridge_list([*texts.values()])}, otherwise {most_common}"
    return abridge_list([*texts.values()])
