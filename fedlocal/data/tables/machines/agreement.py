"""Check that all machines have the same columns, scaling and order of classes."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from typing import Any, NamedTuple
from unicodedata import normalize

from fedlocal.data.loaders.names import (
    ClassNumbering,
    check_class_numberings,
    fold_name,
    index_class_names,
)
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.fitting import Category, ColumnRule, Number
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.units import resolve_unit
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_DOCTOR_HINT = "`fedlocal-deploy doctor` prints"

_KEY = "schema"


@dataclass(frozen=True)
class Schema:
    """A machine's classes, columns and input scaling, sent to check that all machines agree.

    These facts leave the site, so none may be a statistic of its data.

    Attributes:
        classes: Label index of each class name.
        is_short: True if the label indices are 0..k-1 with k below the run's number of classes.
        input_columns: Hash of the names and the order of the input columns.
        target_columns: The same hash of the target columns, if there are several.
        is_function: True if the site loads its data with a Python function of its own.
        is_standardized: True if fedlocal scales the inputs with ImageNet's mean and std.
    """

    classes: Mapping[str, int] = field(default_factory=dict)
    is_short: bool = False
    input_columns: str = ""
    target_columns: str = ""
    is_function: bool = False
    is_standardized: bool = False


def build_data_format_json(
    preparation: Preparation | None, num_test_examples: int | None = None, **facts: object
) -> str:
    """Summarize a machine's columns, classes and preprocessing as JSON, without any data rows.

    The server compares these summaries, called outlines, to check that all machines of a deployment
    encode their examples in the same way.

    Args:
        preparation: The machine's preprocessing. If it is None, the result is "".
        num_test_examples: Number of examples that the machine holds out, if its data determine that
            number.
        **facts: Further entries, which are included unless they are empty or false.
    """
    if preparation is None:
        return ""
    target = preparation.target
    columns = preparation.columns
    classes = list(target.classes or ())
    notation = preparation.notation
    scaling = [
        *map(list_encoding_parameters, columns),
        preparation.marked,
        sorted(notation.missing),
    ]
    return json.dumps(
        {
            # Omit the names "0", "1", ...: another machine may have real names for these classes.
            "classes": [] if classes == [*map(str, range(len(classes)))] else classes,
            "scaling": [*scaling, (target.mean, target.scale)] if columns else [],
            "columns": [each.name for each in columns],
            "learnt": preparation.learnt,
            "units": notation.units,
            "tested": num_test_examples,
            **{key: fact for key, fact in facts.items() if fact},
        }
    )


def list_encoding_parameters(column: ColumnRule) -> tuple[Any, ...]:
    """Return the preprocessing parameters of a column that must be equal on all machines.

    These are the mean and scale of a standardized column, the values of a categorical column, or
    the bounds and fill value of a bounded column. The fill value of a standardized column may
    differ: a site without columns.json imputes with its own median.
    """
    if isinstance(column, Number):
        return column.mean, column.scale
    return column.values if isinstance(column, Category) else (column.low, column.high, column.fill)


def parse_data_format_json(text: str) -> dict[str, Any]:
    """Parse and validate a machine's JSON summary of its columns, classes and preprocessing.

    An empty `text` gives an empty dict.

    Raises:
        ValueError: The text is not valid JSON, or an entry has the wrong type.
    """
    facts = json.loads(text or "{}")
    list_keys = ("classes", "columns", "learnt") if isinstance(facts, dict) else ()
    # A malformed part adds a 0, which fails the final check for strings.
    names = [name for key in list_keys for name in facts.get(key, [])] if list_keys else [0]
    units = facts.get("units", {}) if list_keys else None
    tested = (facts.get("tested") or 0) if list_keys else 0
    names += [*units.values()] if isinstance(units, dict) and isinstance(tested, int) else [0]
    if not all(isinstance(name, str) for name in names):
        raise ValueError(f"no outline of columns and classes: {text[:80]}")
    return facts


class _MachineDataFormat(NamedTuple):
    """One machine's summary of its data format, which the server compares between machines.

    Attributes:
        name: The machine's name, for messages.
        facts: The parsed JSON summary, with entries such as "columns", "classes" and "scaling".
        schema: The label index of each class, and hashes of the column names.
        has_schema: Whether the machine sent `schema`; otherwise it was derived from `facts`.
    """

    name: str
    facts: dict[str, Any]
    schema: Schema
    has_schema: bool


def _parse_machine_data_format(machine_name: str, format_json: str) -> _MachineDataFormat:
    """Parse a machine's JSON summary; a missing schema is derived from its classes and columns."""
    facts = parse_data_format_json(format_json)
    stated = read_schema(format_json)
    schema = stated or Schema(
        classes=index_class_names(facts.get("classes", ())),
        input_columns=digest_column_names(facts.get("columns", ())),
    )
    return _MachineDataFormat(machine_name, facts, schema, stated is not None)


def check_data_formats_match(format_json_by_machine: Mapping[str, str]) -> None:
    """Check that a machine that joins a deployment encodes its data like the earlier machines.

    Units, preprocessing statistics, class indices and the order of columns are compared.

    The joining machine's JSON summary comes last in `format_json_by_machine`.

    Raises:
        ValueError: Two machines disagree. The one-line message names them and the remedy.
    """
    machines = [_parse_machine_data_format(*named) for named in format_json_by_machine.items()]
    units = {one.name: one.facts.get("units", {}) for one in machines}
    for name in {name: None for column_units in units.values() for name in column_units}:
        resolve_unit(
            name, {machine: column_units.get(name, "") for machine, column_units in units.items()}
        )
    for one in machines[:-1]:
        other = machines[-1]
        if _are_nonempty_and_different(one.facts.get("scaling"), other.facts.get("scaling")):
            raise ValueError(
                f"{one.name} and {other.name} preprocess their tables with different statistics;"
                " each needs the same columns.json"
            )
    for one in machines[:-1]:
        pair = one, machines[-1]
        if any(each.schema.is_function for each in pair):
            advice = (
                "let each site's function label its examples with the same numbers as the other"
                " machines, and state them in class_to_idx (docs/deploy/site-data.md)"
            )
        else:
            advice = (
                "list all classes in classes.txt, next to a file or inside a folder of images, the"
                " same on every machine"
            )
        numberings = [ClassNumbering(each.name, each.schema.classes) for each in pair]
        check_class_numberings(numberings, advice)
    for one in machines[:-1]:
        _check_same_columns(one, machines[-1])


def _check_same_columns(one: _MachineDataFormat, other: _MachineDataFormat) -> None:
    """Raise ValueError if two machines have other columns, or the same ones in another order."""
    digests = {
        "input": (one.schema.input_columns, other.schema.input_columns),
        "target": (one.schema.target_columns, other.schema.target_columns),
    }
    for kind, (first, second) in digests.items():
        if not _are_nonempty_and_different(first, second):
            continue
        # A machine need not disclose its column names.
        lists = [format_name_list(each.facts.get("columns", ())) for each in (one, other)]
        names = ""
        if all(lists):
            names = f"{one.name} has the columns {lists[0]}, and {other.name} has {lists[1]}"
        if not differ_only_in_column_order(first, second):
            difference = names or (
                f"{one.name} and {other.name} have different names for their {kind} columns, which"
                f" {_DOCTOR_HINT} at each site"
            )
            refuse_deviation("column_names", f"{difference}; the columns are matched by position")
        elif names:
            raise ValueError(f"{names}; `fedlocal-deploy describe` puts them in the same order")
        else:
            raise ValueError(
                f"{one.name} and {other.name} have the same {kind} columns in different orders; let"
                f" each site's function select them in one order, as in table[COLUMNS]."
                f" {_DOCTOR_HINT} a site's columns"
            )


def _are_nonempty_and_different(one: object, other: object) -> bool:
    """Return whether both values are non-empty and differ."""
    return bool(one and other and one != other)


def warn_of_data_format_differences(format_json_by_machine: Mapping[str, str]) -> None:
    """Warn if the machines of a deployment may differ in their classes or image scaling.

    These differences may be harmless, so they do not stop the run. `format_json_by_machine` maps
    each machine's name to its JSON summary of columns, classes and preprocessing.
    """
    machines = [
        _parse_machine_data_format(name, text)
        for name, text in format_json_by_machine.items()
        if text
    ]
    described = [one for one in machines if one.has_schema]

    # A machine that numbers only its local classes 0, 1, ... may give an index another meaning than
    # the rest do, unless all use one numbering, or machines with all classes list its classes too.
    complete = [one for one in described if not one.schema.is_short]
    for one in (one for one in described if one.schema.is_short):
        confirmed = {fold_name(name) for other in complete for name in other.schema.classes}
        is_shared = all(other.schema.classes == one.schema.classes for other in described)
        if not is_shared and not confirmed.issuperset(map(fold_name, one.schema.classes)):
            log.warning(
                "%s numbers only the classes %s, from 0 on, and no other machine confirms these"
                " numbers; state all classes in the class_to_idx of its function",
                one.name,
                format_name_list(one.schema.classes),
            )

    standardized = [one.name for one in described if one.schema.is_standardized]
    others = [one.name for one in described if not one.schema.is_standardized]
    if standardized and others:
        log.warning(
            "fedlocal scales the images of %s with ImageNet's mean and std, but not the inputs of"
            " %s; make sure that all have one scaling (docs/deploy/site-data.md). %s a site's"
            " range and mean",
            format_name_list(standardized),
            format_name_list(others),
            _DOCTOR_HINT,
        )


def digest_column_names(names: Sequence[str]) -> str:
    """Hash column names, so that machines can compare their columns without disclosing them.

    The names may hold data, such as the categories of `get_dummies`, or the first row of a file
    without a header.

    Returns:
        "SET:ORDER", where SET hashes the sorted names and ORDER the names in the given order; ""
        for no names.
    """
    folded = [normalize("NFKC", name).strip().casefold() for name in names]
    names = folded if len({*folded}) == len({*names}) else names
    lists = (sorted(names), names) if names else ()
    return ":".join(sha256(json.dumps(one).encode()).hexdigest()[:8] for one in lists)


def differ_only_in_column_order(digest: str, other_digest: str) -> bool:
    """Return whether two results of `digest_column_names` have one set of names in two orders."""
    return digest != other_digest and digest.partition(":")[0] == other_digest.partition(":")[0]


def add_schema_to_summary(summary_json: str, schema: Schema | None) -> str:
    """Add a machine's classes and columns, if any, to the JSON data summary of its handshake."""
    if schema is None:
        return summary_json
    return json.dumps(json.loads(summary_json or "{}") | {_KEY: asdict(schema)})


def read_schema(summary_json: str) -> Schema | None:
    """Read the classes and columns from `summary_json`, the JSON data summary in a handshake.

    Returns None without a schema entry, which a site with a privacy budget omits.

    Raises:
        ValueError: The entry is not a schema.
    """
    if (entry := json.loads(summary_json or "{}").get(_KEY)) is None:
        return None
    types = {key: type(value) for key, value in asdict(Schema()).items()}
    is_valid = isinstance(entry, dict) and all(type(entry.get(key)) is types[key] for key in types)
    if not is_valid or not all(type(number) is int for number in entry["classes"].values()):
        raise ValueError(f"no schema of columns and classes: {entry!r:.80}")
    return Schema(**{key: entry[key] for key in types})
