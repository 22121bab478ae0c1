"""The meaning of a machine's inputs and labels, as its handshake states it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from unicodedata import normalize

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
    """Return whether two column digests stand for the same column names in different orders.

    Each digest is "SET:ORDER": a hash of the sorted names, and a hash of the names in table order.
    """
    return digest != other_digest and digest.partition(":")[0] == other_digest.partition(":")[0]


def add_schema_to_summary(summary_json: str, schema: Schema | None) -> str:
    """Add a machine's classes and columns to the JSON summary of its data, and return the JSON.

    `summary_json` is that summary, which the machine sends in its handshake. It is returned
    unchanged if `schema` is None.
    """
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
