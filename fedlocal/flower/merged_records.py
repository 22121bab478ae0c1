"""Send the plain records of a deployed site's reply as one. This module has only light imports.

Flower needs three requests for each record: from the app to its node, to the SuperLink, and to the
server. Messages to a site stay unmerged, because its rules read them before the app does.
"""

from contextlib import suppress
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

# The record that holds the others, under keys of the form "type/name/key".
_MERGED = "merged"
_TYPES = {"config": ConfigRecord, "metric": MetricRecord}


def merge_records(content: RecordDict) -> None:
    """Replace all records with a single one, in place, except for arrays and empty records."""
    merged = ConfigRecord()
    for name, record in [*content.items()]:
        if record and not isinstance(record, ArrayRecord):
            kind = "config" if isinstance(record, ConfigRecord) else "metric"
            merged.update({f"{kind}/{name}/{key}": value for key, value in record.items()})
            del content[name]
    content[_MERGED] = merged


def restore_merged_records(content: RecordDict) -> None:
    """Undo `merge_records` in place. A malformed entry is dropped, so its reader misses it."""
    if (merged := content.config_records.get(_MERGED)) is None:
        return
    del content[_MERGED]
    for path, value in merged.items():
        with suppress(KeyError, TypeError, ValueError):
            kind, name, key = path.split("/", 2)
            record: Any = content.setdefault(name, _TYPES[kind]())
            record[key] = value
