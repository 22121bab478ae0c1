"""Send small payloads and many records as plain records in a deployment. The imports are light.

Flower stores and transfers an array as three objects and a plain record as one, and each object
costs the SuperLink more than training a small model. Large payloads stay arrays, which Flower
splits into chunks.

Flower also needs three requests for each record: from the app to its node, to the SuperLink, and to
the server. So the plain records of a site's reply travel as one. Messages to a site stay unmerged,
because its rules read them before the app does.
"""

from contextlib import suppress
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

STYPE = "fedlocal.payload"
# The one array that holds all payloads of a message.
PAYLOADS = "payloads"
MAX_INLINE_BYTES = 1 << 20

# The record that holds the others, under keys of the form "type/name/key".
_MERGED = "merged"
_TYPES = {"config": ConfigRecord, "metric": MetricRecord}


def bytes_to_array(data: bytes) -> Array:
    """Wrap bytes, without a copy, in a Flower uint8 Array that is tagged as a fedlocal payload."""
    return Array(dtype="uint8", shape=(len(data),), stype=STYPE, data=data)


def inline_payloads(content: RecordDict) -> None:
    """Move a message's byte payloads of up to 1 MiB from ArrayRecords to ConfigRecords, in place.

    Flower transfers a small ConfigRecord faster. The receiver calls `restore_inlined_payloads` to
    undo this.
    """
    for name, record in [*content.array_records.items()]:
        if [*record] == [PAYLOADS] and len(record[PAYLOADS].data) <= MAX_INLINE_BYTES:
            # Flower warns if a record is overwritten with one of another type.
            del content[name]
            content[name] = ConfigRecord({PAYLOADS: record[PAYLOADS].data})


def restore_inlined_payloads(content: RecordDict) -> bool:
    """Move byte payloads that were sent as ConfigRecords for speed back into ArrayRecords.

    The message is changed in place. The result says whether it had any such payload.
    """
    arrays = {
        name: ArrayRecord({PAYLOADS: bytes_to_array(data)})
        for name, record in content.config_records.items()
        if len(record) == 1 and isinstance(data := record.get(PAYLOADS), bytes)
    }
    for name, record in arrays.items():
        del content[name]
        content[name] = record
    return bool(arrays)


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
