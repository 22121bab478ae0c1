"""Notes under a table on the unequal conditions and protocols of its methods."""

from collections.abc import Iterable, Sequence

from fedlocal.report.analysis.comparison_keys import (
    ComparisonKeys,
    are_keys_swept_across_methods,
    is_always_condition_key,
)
from fedlocal.report.analysis.logged_rates import LoggedRates, have_different_rates
from fedlocal.report.analysis.protocols import (
    EXAMPLES_PER_STEP,
    TOTAL_STEPS,
    UNGROUPED,
    UNKNOWN,
    describe_training_setup,
    get_config_keys_for_aspect,
)
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group
from fedlocal.utils.escaping import is_number

# Most conditions, values of an aspect, and methods for each value that a note lists.
_MAX_LISTED = 4
_LENGTH_ASPECTS = ("local steps", TOTAL_STEPS, "tokens")


def list_unequal_condition_notes(
    groups: list[Group], comparison_keys: ComparisonKeys, names: DisplayNames
) -> list[str]:
    """Return a table note if methods are not compared because their experimental setups differ.

    The note names the settings, such as the dataset or the attack, and each method's value. The
    list is empty if there is no such setting.
    """
    rows = [group.settings for group in groups]
    methods = [names.format_settings(row, comparison_keys.method_keys[:1], "") for row in rows]
    keys = [
        key
        for key in filter(is_always_condition_key, comparison_keys.conditions)
        if not are_keys_swept_across_methods(
            rows, ComparisonKeys(comparison_keys.method_keys[:1], []), [key]
        )
    ]
    parts = [
        f"{key}: {_format_values_with_methods(methods, (row[key] or 'none' for row in rows))}"
        for key in keys[:_MAX_LISTED]
    ]
    return [f"Rows are not compared where they differ in {'; '.join(parts)}."] if parts else []


def list_unequal_training_notes(
    groups: list[Group],
    comparison_keys: ComparisonKeys,
    names: DisplayNames,
    with_length: bool = True,
) -> list[str]:
    """Return table notes on training settings that differ between methods but are in no column.

    Examples are the optimizer, the weight decay and the number of local steps, which can make a
    comparison unfair. Only methods that ran under the same experimental condition are checked.
    The length of the runs counts only `with_length`; it does not matter for the time to a target.
    """
    rows = [group.settings for group in groups]
    blocks = [block for block in comparison_keys.group_by_condition(rows) if len(block) > 1]
    protocols = {
        index: _merge_training_setups(groups[index]) for block in blocks for index in block
    }
    methods = {
        index: names.format_settings(rows[index], comparison_keys.method_keys, "")
        for index in protocols
    }
    parts: dict[str, list[str]] = {"also differ": [], "may differ": []}
    for aspect in _list_training_setup_keys(protocols.values()):
        if aspect in _LENGTH_ASPECTS and not with_length:
            continue
        keys = get_config_keys_for_aspect(aspect)
        values = {index: protocol.get(aspect, "") for index, protocol in protocols.items()}
        if aspect == EXAMPLES_PER_STEP and all(
            values[index] == protocols[index]["batch_size"] for index in values
        ):
            continue
        visible_keys = [
            key for key in comparison_keys.method_keys if {key, key.split(".")[0]} & {*keys}
        ]
        # The first condition with each difference; "" stands for no difference.
        first_conditions = dict[str, str]()
        verb = "may differ"
        for block in blocks:
            subgroups = ComparisonKeys([], visible_keys).group_by_condition(
                [rows[index] for index in block]
            )
            value_sets = [{values[block[i]] for i in some} for some in subgroups]
            # The sum is named only where the steps of the busiest clients hide a difference.
            if aspect == TOTAL_STEPS:
                local_steps = {protocols[index]["local steps"] for index in block}
                if _has_differing_values(local_steps):
                    value_sets.clear()
            differs = any(map(_has_differing_values, value_sets))
            if any(len(one - {"", UNKNOWN}) > 1 for one in value_sets):
                verb = "also differ"
            text = _format_values_with_methods(
                [methods[index] for index in block], (values[index] for index in block)
            )
            first_conditions.setdefault(
                text * differs, names.format_settings(rows[block[0]], comparison_keys.conditions)
            )
        if text := next(filter(None, first_conditions), ""):
            example = f", for example at {first_conditions[text]}" * (len(first_conditions) > 1)
            parts[verb].append(f"{aspect}{example}: {text}")
    for block in blocks:
        if pairs := _find_unequal_rates({methods[index]: groups[index] for index in block}):
            condition = names.format_settings(rows[block[0]], comparison_keys.conditions)
            example = f", for example at {condition}" * (len(blocks) > 1)
            parts["also differ"].append(f"learning rates at equal steps{example}: {pairs}")
            break
    return [f"The methods {verb} in {'; '.join(some)}." for verb, some in parts.items() if some]


def _find_unequal_rates(groups: dict[str, Group]) -> str:
    """Name the methods that logged other learning rates than the first with the same schedule."""
    first_by_schedule = dict[str, tuple[str, LoggedRates]]()
    pairs = list[str]()
    for method, group in groups.items():
        name = method.replace(", ", " ") or "default"
        rates = LoggedRates(group.runs[0])
        first_name, first_rates = first_by_schedule.setdefault(rates.schedule, (name, rates))
        if have_different_rates(first_rates, rates):
            pairs.append(f"{name} against {first_name}")
    return abridge_list(pairs)


def _has_differing_values(values: set[str]) -> bool:
    """Return whether the values that methods have for one training setting differ, or may differ.

    "" (not applicable) is ignored. `UNKNOWN` counts as a possible difference if another method is
    known to use the setting.
    """
    known = values - {"", UNKNOWN}
    # An unknown decay, clipping or grouping of parameters counts only if other methods have any.
    return len(known) > 1 or (UNKNOWN in values and bool(known - {"none", UNGROUPED}))


def _merge_training_setups(group: Group) -> dict[str, str]:
    """Merge the training settings (optimizer, steps etc.) of a group's runs into {name: text}.

    A setting that differs between the runs becomes a range, such as "90 to 100".
    """
    # A diverged run ends early, which the table shows.
    protocols = [
        describe_training_setup(run) | dict.fromkeys(_LENGTH_ASPECTS * run.diverged, "")
        for run in group.runs
    ]
    return {
        aspect: _format_range({one.get(aspect, "") for one in protocols})
        for aspect in _list_training_setup_keys(protocols)
    }


def _list_training_setup_keys(training_setups: Iterable[dict[str, str]]) -> list[str]:
    """Return the names of all training settings, such as "optimizer", in order of appearance.

    Each of `training_setups` describes how a run or group was trained, as {setting name: text}.
    """
    return [*dict.fromkeys(aspect for protocol in training_setups for aspect in protocol)]


def _format_range(values: set[str]) -> str:
    """Summarize values in one text: numbers as "MIN to MAX", and other values as "A or B".

    Empty values are dropped. `UNKNOWN` is dropped if any value is known.
    """
    values = values - {"", UNKNOWN} or values - {""}
    if len(values) > 1 and all(map(is_number, values)):
        return f"{min(values, key=float)} to {max(values, key=float)}"
    return " or ".join(sorted(values))


def _format_values_with_methods(methods: Sequence[str], values: Iterable[str]) -> str:
    """Format each distinct nonempty value, followed by the methods that have it.

    >>> _format_values_with_methods("ABC", ["1", "2", "1"])
    '1 (A, C), 2 (B)'
    >>> _format_values_with_methods("ABCDE", "11211")
    '2 (C), otherwise 1'
    """
    by_value: dict[str, list[str]] = {}
    for method, value in dict.fromkeys(zip(methods, values, strict=True)):
        by_value.setdefault(value, []).append(method.replace(", ", " ") or "default")
    texts = {
        value: f"{value} ({abridge_list(names)})" for value, names in by_value.items() if value
    }
    most_common = max(by_value, key=lambda value: len(by_value[value]))
    if len(by_value[most_common]) >= _MAX_LISTED and "" not in by_value:
        del texts[most_common]
        return f"{abridge_list([*texts.values()])}, otherwise {most_common}"
    return abridge_list([*texts.values()])


def abridge_list(texts: list[str]) -> str:
    """Join texts with commas; a long list is cut off and ends in "and N more"."""
    if len(texts) <= _MAX_LISTED:
        return ", ".join(texts)
    return f"{', '.join(texts[: _MAX_LISTED - 1])} and {len(texts) - _MAX_LISTED + 1} more"
