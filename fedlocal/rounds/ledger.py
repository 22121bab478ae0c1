"""The ledger: bytes and local steps of every client in every round.

A clock computes simulated seconds from the ledger, either during the run or afterwards with other
compute times.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, pairwise
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import require_regular_file

Array = NDArray[Any]

# Fields of a record with one number per member.
PER_CLIENT_FIELDS = ("clients", "steps", "uplink_bytes", "downlink_bytes")
# Columns of the links between regions and the global server, in ledgers and metrics that have any.
REGION_BYTES = ("region_uplink_bytes", "region_downlink_bytes")


class RegionRecord(NamedTuple):
    """One round's traffic between the G regional servers and the global server.

    Attributes:
        of_clients: Region of each client of the run, [K].
        uplink_bytes: Bytes that each region sent, [G].
        downlink_bytes: Bytes that each region received, [G].
    """

    of_clients: IntArray
    uplink_bytes: IntArray
    downlink_bytes: IntArray


class RoundRecord(NamedTuple):
    """Bytes and local steps of one round's cohort; every array is [S].

    In decentralized strategies the bytes are those of all links of a client.

    Attributes:
        round_index: Index of the round, from 0.
        clients: Client ids.
        steps: Local steps of each client; 0 for a client that did not reply.
        uplink_bytes: Bytes that each client sent; 0 for a client that did not reply.
        downlink_bytes: Bytes that each client received.
        overlapped: Whether messages travel while clients compute.
        duration_bounds: Shortest and longest duration of the round in seconds: the wait for late
            members, and the deadline.
        delay: Number of each client's last local steps during which its messages travel.
        regions: Bytes between the regions and the global server; None in a run without regions.
    """

    round_index: int
    clients: IntArray
    steps: IntArray
    uplink_bytes: IntArray
    downlink_bytes: IntArray
    overlapped: bool = False
    duration_bounds: tuple[float, float] = (0.0, inf)
    delay: int = 0
    regions: RegionRecord | None = None


def append_record(records: list[RoundRecord], record: RoundRecord) -> None:
    """Append a round's record to `records`, reusing the previous record's arrays where equal.

    A long run in which all rounds have the same clients, steps and bytes thus stores them once.
    """
    if records:
        last = records[-1]
        pairs = ((key, getattr(last, key)) for key in PER_CLIENT_FIELDS)
        equal = {key: old for key, old in pairs if np.array_equal(old, getattr(record, key))}
        record = record._replace(**equal)
    records.append(record)


@dataclass(frozen=True)
class Ledger:
    """The communication and computation log of a run: bytes and local steps per client and round.

    Attributes:
        records: One record per round.
        examples: Number of examples in a mini-batch of each client, [K]; None if unknown.
        batch_size: The run's batch size, or the smallest one of a list; 0 for full batches.
        gradients: Number of mini-batch gradients in a local step.
    """

    records: tuple[RoundRecord, ...] = ()
    examples: IntArray | None = None
    batch_size: int = 0
    gradients: float = 1

    @property
    def uplink_bytes(self) -> int:
        """Total bytes that clients sent."""
        return int(sum(record.uplink_bytes.sum() for record in self.records))

    @property
    def downlink_bytes(self) -> int:
        """Total bytes that clients received."""
        return int(sum(record.downlink_bytes.sum() for record in self.records))


def save_ledger(ledger: Ledger, path: Path) -> None:
    """Write a run's log of bytes and local steps per client and round as a compressed npz file.

    The per-client arrays of all rounds are concatenated. The array `members` holds the number of
    clients in each round, by which they can be split again.
    """
    records = ledger.records
    columns = _build_round_columns(records)
    columns |= {
        key: _concatenate_arrays([getattr(one, key) for one in records])
        for key in PER_CLIENT_FIELDS
    }
    if ledger.examples is not None:
        columns |= {"examples": ledger.examples, "batch_size": np.array(ledger.batch_size)}
    columns["gradients"] = np.array(ledger.gradients)
    np.savez_compressed(path, format=np.array(FORMAT), **columns)


def load_ledger(path: str | Path) -> Ledger:
    """Read a run's log of bytes and local steps per client and round from an npz file.

    Args:
        path: Path of the file, usually `ledger.npz` in a run folder.

    Raises:
        ValueError: The file is not a ledger, or a later version has written it.
    """
    with np.load(require_regular_file(Path(path))) as file:
        columns = upgrade("ledger", dict(file) | {"format": int(file.get("format", 1))}, path)
    if missing := {*_build_round_columns([]), *PER_CLIENT_FIELDS} - columns.keys():
        raise ValueError(
            f"{path} is not a ledger: it has no {', '.join(sorted(missing))}; a run's ledger is"
            " ledger.npz in its folder"
        )
    members = [_split_by_lengths(columns[key], columns["members"]) for key in PER_CLIENT_FIELDS]
    batch_size = int(columns.get("batch_size", 0))
    records = tuple(_iterate_records(columns, members))
    return Ledger(records, columns.get("examples"), batch_size, float(columns["gradients"]))


def pack_records(
    records: Sequence[RoundRecord], previous: RoundRecord | None = None
) -> dict[str, Array]:
    """Pack the rounds' records of bytes and steps into a few named arrays, for a checkpoint.

    An array that consecutive rounds share is stored once, so the checkpoint of a long run stays
    small and fast to write. `previous` is the record before these, if that is stored already.
    """
    columns = _build_round_columns(records)
    for key in PER_CLIENT_FIELDS:
        arrays = [getattr(one, key) for one in records]
        is_new = [
            one is not last for last, one in pairwise([getattr(previous, key, None), *arrays])
        ]
        columns[f"new_{key}"] = np.array(is_new, dtype=np.bool_)
        columns[key] = _concatenate_arrays(list(compress(arrays, is_new)))
    return columns


def unpack_records(
    columns: Mapping[str, Array], previous: RoundRecord | None = None
) -> list[RoundRecord]:
    """Rebuild the records from the arrays that `pack_records` made with this `previous`."""
    members = []
    for key in PER_CLIENT_FIELDS:
        is_new = columns[f"new_{key}"]
        arrays = _split_by_lengths(columns[key], columns["members"][is_new])
        shared = [getattr(previous, key, None), *arrays]
        members.append([shared[index] for index in is_new.cumsum()])
    return list(_iterate_records(columns, members))


def _build_round_columns(records: Sequence[RoundRecord]) -> dict[str, Any]:
    """Convert the records' per-round fields, without the per-client ones, to named arrays.

    The arrays are "round_index", "members" (number of clients), "overlapped" and "lasts" (bounds on
    the duration). Delays and regional traffic are added if the run has any.
    """
    bounds = np.array([record.duration_bounds for record in records], dtype=np.float64)
    delays = np.array([record.delay for record in records], dtype=np.int64)
    optional: dict[str, Any] = {"delay": delays} if delays.any() else {}
    if links := [record.regions for record in records if record.regions is not None]:
        client_regions, *region_bytes = zip(*links, strict=True)
        optional["regions"] = client_regions[0]
        optional |= dict(zip(REGION_BYTES, map(np.stack, region_bytes), strict=True))
    return optional | {
        "round_index": np.array([record.round_index for record in records], dtype=np.int64),
        "members": np.array([len(record.clients) for record in records], dtype=np.int64),
        "overlapped": np.array([record.overlapped for record in records], dtype=np.bool_),
        "lasts": bounds.reshape(-1, 2),
    }


def _iterate_records(
    columns: Mapping[str, Array], client_arrays: Sequence[Sequence[IntArray]]
) -> Iterator[RoundRecord]:
    """Yield one `RoundRecord` per round from the arrays of a saved ledger or checkpoint.

    `columns` holds the per-round fields, such as "round_index". `client_arrays` has a sequence with
    one array per round for each of `PER_CLIENT_FIELDS`.
    """
    rounds = (columns[key].tolist() for key in ("round_index", "overlapped", "lasts"))
    delays = columns.get("delay", np.zeros_like(columns["round_index"])).tolist()
    links: list[RegionRecord | None] = [None] * len(delays)
    if "regions" in columns:
        region_bytes = zip(*(columns[key] for key in REGION_BYTES), strict=True)
        links = [RegionRecord(columns["regions"], up, down) for up, down in region_bytes]
    rows = zip(*rounds, delays, links, *client_arrays, strict=True)
    for index, overlapped, bounds, delay, regions, *arrays in rows:
        yield RoundRecord(index, *arrays)._replace(
            overlapped=overlapped, duration_bounds=tuple(bounds), delay=delay, regions=regions
        )


def _concatenate_arrays(parts: list[IntArray]) -> IntArray:
    """Concatenate integer arrays; an empty list gives an empty int64 array."""
    return np.concatenate(parts) if parts else np.array([], dtype=np.int64)


def _split_by_lengths(joined: IntArray, lengths: IntArray) -> list[IntArray]:
    """Split a concatenated array into consecutive parts of the given lengths."""
    ends = zip(lengths.tolist(), lengths.cumsum().tolist(), strict=True)
    return [joined[end - length : end] for length, end in ends]
