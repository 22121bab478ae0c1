"""Send small payloads as plain records in a deployment. This module has only light imports.

Flower stores and transfers an array as three objects and a plain record as one, and each object
costs the SuperLink more than training a small model. Large payloads stay arrays, which Flower
splits into chunks.
"""

from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

STYPE = "fedlocal.payload"
# The one array that holds all payloads of a message.
PAYLOADS = "payloads"
MAX_INLINE_BYTES = 1 << 20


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
