"""Notes on ineffective settings, and on the unequal conditions and protocols of methods."""

from collections.abc import Iterable, Iterator, Sequence
from math import ceil
from typing import Any

import numpy as np

from fedlocal.migrations import upgrade
from fedlocal.report.analysis.metrics import is_evaluation_metric
from fedlocal.report.names import DisplayNames, read_strategy_display_names
from fedlocal.report.runs import (
    FinishedRun,
    is_unfinished,
    list_logged_values,
    read_cost_budget,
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
    format_setting_value,
    get_row_values,
    group_rows,
    is_determined,
)
from fedlocal.settings.per_strategy import PER_STRATEGY
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import LEDGER
from fedlocal.utils.text import is_number

# Share of the summed learning rates by which two runs may differ, since drops fall on whole rounds.
_RATE_TOLERANCE = 0.05
UNKNOWN = "unknown"
UNGROUPED = "all alike"
EXAMPLES_PER_STEP = "examples per step"
TOTAL_STEPS = "local steps of all clients"
_LENGTH_ASPECTS = ("local steps", TOTAL_STEPS, "tokens")
# Most parameter groups that a note lists for a method.
_MAX_LISTED = 3
# Groups whose options and keys are compared as they are.
_COMPARED_GROUPS = "model loss augment sampling deadline clock uplink downlink".split()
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
    **{key: (key,) for key in ("batch_size", "batch_order", *_COMPARED_GROUPS)},
    EXAMPLES_PER_STEP: ("batch_size",),
    "H": ("H", "period", "strategy.period"),
    "local steps": (),
    TOTAL_STEPS: ("K", "participation", "sampling", "availability", "deadline", "faults"),
    "tokens": (),
    "budget": ("goal.target",),
}
# For runs without the entry `protocol`: methods whose `momentum` is not that of the local steps,
# and methods that weight all clients equally without having the key `weights`.
_NONLOCAL_MOMENTUM_STRATEGIES = (
    "anytime_minibatch bmuf demo marina mime overlap_local_sgd power_sgd qg_dsgdm scaffnew scallion"
).split()
_UNIFORM_WEIGHT_STRATEGIES = "feddyn fedsmoo fedspeed fedvarp mifa scaffold vrl_sgd".split()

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
        base, self.schedule = _describe_learning_rate(run)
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


def describe_training_setup(run: FinishedRun) -> dict[str, str]:
    """Return a run's training setup as {aspect: description}, for comparison with other runs.

    Aspects are, for example, "client optimizer", "weight decay", and settings of a config option
    such as "model.hidden of mlp". A description is "" if the aspect does not apply; if it was not
    recorded, it is "" or "unknown".
    """
    inferred = _infer_training_setup(run)
    rate, schedule = _describe_learning_rate(run)
    names = "clients", "examples", "members", "steps"
    clients, examples, members, steps = _read_ledger_columns(run, *names)
    has_several_clients = clients.any()
    # The ledger may go on beyond the round at which the run is read.
    total_steps = steps[: members[: len(run.history)].sum()].sum()
    protocol = inferred | run.summary.get("protocol", {})
    # A method may apply these settings outside its client optimizer.
    protocol |= {key: inferred[key] for key in ("weight_decay", "buffers") if key in inferred}
    optimizer = protocol.get("optimizer", UNKNOWN)
    if optimizer == "SGD" and protocol.get("momentum"):
        momentum_kind = "Nesterov momentum" if protocol.get("nesterov") else "momentum"
        optimizer += f" with {momentum_kind} {protocol['momentum']}"
    sizes = run.summary.get("client_weights")
    # Clients of one size get the same weights under both rules; isolated clients get none.
    has_weights = not sizes or max(sizes) > 1.01 * min(sizes)
    if not has_weights and run.get_setting("batch_size").startswith("["):
        # Only weights by batch size then differ from uniform ones.
        has_weights = True
        if protocol.get("weights") == "examples":
            protocol["weights"] = "uniform"
    has_weights &= run.summary.get("own_models") != "instead"
    is_recorded = "protocol" in run.summary or not inferred
    choices = run.summary.get("choices", {})
    optimizer_state = format_setting_value(protocol.get("buffers"))
    client_weights = format_setting_value(protocol.get("weights", UNKNOWN if is_recorded else ""))
    return {
        "client optimizer": optimizer,
        "Adam's betas": format_setting_value(protocol.get("betas") or None),
        "optimizer state": "" if optimizer in ("SGD", UNKNOWN) else optimizer_state,
        "weight decay": format_setting_value(protocol.get("weight_decay", UNKNOWN) or "none"),
        "parameter groups": _describe_parameter_groups(protocol),
        "learning rate": rate,
        "schedule": schedule,
        "clipping": format_setting_value(protocol.get("clip_norm", UNKNOWN) or "none"),
        "client weights": client_weights if has_weights else "",
        "batch_size": run.get_setting("batch_size"),
        "batch_order": run.get_setting("batch_order"),
        EXAMPLES_PER_STEP: str(examples.max()) if examples.size else "",
        **{group: format_setting_value(choices.get(group)) for group in _COMPARED_GROUPS},
        **{k: run.get_setting(k) or "default" * bool(choices) for k in ("sampling", "loss")},
        "H": run.get_setting("H") * ("H" not in run.summary.get("used", ())),
        "local steps": format_setting_value(run.summary.get("local_steps")),
        TOTAL_STEPS: str(total_steps) if has_several_clients else "",
        "tokens": format_setting_value(run.summary.get("tokens")),
        "budget": str(read_cost_budget(run) or "none"),
        **{
            f"{group}.{key} of {choices[group]}": value or "none"
            for group in filter(choices.get, _COMPARED_GROUPS)
            for key, value in _select_settings(run, group).items()
            if not key.endswith(("_", "seed"))
        },
    }


def _describe_parameter_groups(training_setup: dict[str, Any]) -> str:
    """Describe the optimizer settings that apply to only some of the model's parameters."""
    groups = training_setup.get("parameter_groups", ...)
    if not isinstance(groups, list):
        # An unknown optimizer is named anyway.
        return UNKNOWN if groups is None and "optimizer" in training_setup else ""
    more = [f"{len(groups) - _MAX_LISTED} more"] * (len(groups) > _MAX_LISTED)
    return " and ".join([*map(str, groups[:_MAX_LISTED]), *more]) or UNGROUPED


def _read_ledger_columns(run: FinishedRun, *names: str) -> list[IntArray]:
    """Read some arrays of a run's ledger; one that cannot be read is empty."""
    path = run.folder / LEDGER
    try:
        # `load_ledger` would read all columns.
        with wrap_parse_errors(path, "a ledger"), path.open("rb") as file, np.load(file) as ledger:
            stored = {name: ledger[name] for name in names if name in ledger}
            columns = upgrade("ledger", {"format": int(ledger.get("format", 1))} | stored, path)
    except OSError, ValueError:
        columns = {}
    return [columns.get(name, np.zeros(0, np.int64)) for name in names]


def _describe_learning_rate(run: FinishedRun) -> tuple[str, str]:
    """Describe a run's base rate and its schedule, from its settings or else its logged `lr`."""
    if "choices" not in run.summary:
        rates = [f"{rate:.4g}" for rate in list_logged_values(run, "lr")]
        schedule = f"{rates[0]} to {rates[-1]}" if len({*rates}) > 1 else "constant" * bool(rates)
        return rates[0] if schedule == "constant" else "", schedule
    settings = [
        f"{key}={value}"
        for key, value in _select_settings(run, "rate").items()
        if value not in ("", "0", "false") and not key.endswith(("_", "lr"))
        if not _is_default_horizon(run, key, value)
    ]
    rates = (run.get_setting(key) for key in ("rate.lr", "rate.rate.lr", "strategy.lr"))
    schedule = " ".join([run.summary["choices"].get("rate") or "constant", *settings])
    return next(filter(None, rates), ""), schedule


def _is_default_horizon(run: FinishedRun, key: str, value: str) -> bool:
    """Return whether a setting of `rate` follows from the run's rounds, which differ by method."""
    rounds = run.get_setting("rounds") or str(run.summary.get("config", {}).get("rounds"))
    if run.get_setting("rate.by_steps") == "true":
        return key in ("by_steps", "at", "rounds", "rate.rounds")
    if key == "at" and rounds.isdecimal():
        return value == f"[{ceil(int(rounds) / 2)},{ceil(3 * int(rounds) / 4)}]"
    return key.endswith("rounds") and value == rounds


def _infer_training_setup(run: FinishedRun) -> dict[str, Any]:
    """Infer the summary's entry `protocol`, which some runs lack; {} unless built in."""
    groups = map(run.summary.get("config", {}).get, ("strategy", "inner"))
    strategy, inner = (one if isinstance(one, dict) else {} for one in groups)
    package, _, name = str(strategy.get("_target_")).partition(".")
    if package != "strategies" or name not in read_strategy_display_names():
        return {}
    protocol = {key: strategy[key] for key in ("weight_decay", "buffers") if key in strategy}
    is_grouped = strategy.get("decayed") == "matrices" and bool(strategy.get("weight_decay"))
    protocol["parameter_groups"] = ["weight_decay=0"] if is_grouped else []
    protocol["clip_norm"] = run.summary["config"].get("clip_norm")
    if run.get_setting("mixing") not in ("", "none"):
        weights = run.get_setting("mixing.weights")
    else:
        weights = strategy.get("weights", "uniform" * (name in _UNIFORM_WEIGHT_STRATEGIES))
    if weights and run.get_setting("privacy") in ("", "none"):
        protocol["weights"] = weights
    default_optimizer = "SGD"
    if "betas" in strategy:
        default_optimizer = "Muon" if "exclude" in strategy else "AdamW"
    choice = run.get_setting("inner")
    names = {"": default_optimizer, "sgd": "SGD", "adam": "Adam", "adamw": "AdamW", "muon": "Muon"}
    protocol["optimizer"] = names.get(choice, choice)
    prefix = "local_" * (name in _NONLOCAL_MOMENTUM_STRATEGIES)
    keys = "momentum", "nesterov"
    return protocol | {key: inner.get(key) or strategy.get(prefix + key) for key in keys}


def _select_settings(run: FinishedRun, group: str) -> Settings:
    """Return the settings of a config group, by their keys within it."""
    prefix = f"{group}."
    return {k.removeprefix(prefix): v for k, v in run.settings.items() if k.startswith(prefix)}
