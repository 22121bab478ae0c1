"""The meaning of a machine's inputs and labels, as its handshake states it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256

from fedlocal.data.tables.machines.class_numbering import fold_name

_KEY = "schema"


@dataclass(frozen=True)
class Schema:
    """A machine's classes, columns and input scaling, sent to check that all machines agree.

    These facts leave the site, so none may be a statistic of its data.

    Attributes:
        classes: Label index of each class name.
        is_short: True if the machine numbers fewer classes than the run has, from 0 without a gap.
        input_columns: `digest_columns` of the inputs.
        target_columns: `digest_columns` of the targets, if there are several.
        is_function: True if the data come from a site's function.
        is_standardized: True if fedlocal scales the inputs with ImageNet's mean and std.
    """

    classes: Mapping[str, int] = field(default_factory=dict)
    is_short: bool = False
    input_columns: str = ""
    target_columns: str = ""
    is_function: bool = False
    is_standardized: bool = False


def digest_columns(names: Sequence[str]) -> str:
    """Return "SET:ORDER", the digests of the sorted and of the given names; "" for no names.

    The names themselves may hold data, such as the categories of `get_dummies`, or the first row
    of a file without a header.
    """
    folded = [*map(fold_name, names)]
    names = folded if len({*folded}) == len({*names}) else names
    lists = (sorted(names), names) if names else ()
    return ":".join(sha256(json.dumps(one).encode()).hexdigest()[:8] for one in lists)


def are_permuted(one: str, other: str) -> bool:
    """Return whether two results of `digest_columns` have the same names in different orders."""
    return one != other and one.partition(":")[0] == other.partition(":")[0]


def add_schema(outline: str, schema: Schema | None) -> str:
    """Set the schema entry of a machine's JSON data outline; None leaves the outline unchanged."""
    if schema is None:
        return outline
    return json.dumps(json.loads(outline or "{}") | {_KEY: asdict(schema)})


def read_schema(outline: str) -> Schema | None:
    """Parse the schema entry of a machine's JSON data outline.

    Returns None if there is none: versions up to 0.7 and sites with a privacy budget omit it.

    Raises:
        ValueError: The entry is not a schema.
    """
    if (entry := json.loads(outline or "{}").get(_KEY)) is None:
        return None
    types = {key: type(value) for key, value in asdict(Schema()).items()}
    is_valid = isinstance(entry, dict) and all(type(entry.get(key)) is types[key] for key in types)
    if not is_valid or not all(type(number) is int for number in entry["classes"].values()):
        raise ValueError(f"no schema of columns and classes: {entry!r:.80}")
    return Schema(**{key: entry[key] for key in types})
