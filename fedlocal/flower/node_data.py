"""Notice on a node that its data have changed during a run.

The node keeps the digests of the data that it has used in a run. Only the position of the present
digest in that list, the data version, is sent to the server.
"""

from pathlib import Path

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.node_file import load_records, save_records

# Name of the record, in messages and on the node.
DATA = "data"


def expected_data(examples: int, version: int) -> ConfigRecord:
    """Return the record by which a request states the data that the run uses."""
    return ConfigRecord({"examples": examples, "version": version})


def data_version(run: str, digest: str, rows: int, state: str, kept: RecordDict) -> int:
    """Return the version of the node's data in a run, and print a line when they have changed.

    Args:
        run: The run's token.
        digest: Digest of the present data.
        rows: Their number of rows.
        state: Folder of the node's state; "" if `kept` holds the state.
        kept: The node's records between messages, which are updated if there is no folder.

    Raises:
        FileRefused: The node's file is damaged.
    """
    file = Path(state) / f"{run}-{DATA}.npz" if state else None
    record = (load_records(file) if file else kept).config_records.get(DATA)
    if record is None or record["run"] != run:
        record = ConfigRecord({"run": run, "digests": [digest], "last": "", "rows": rows})
    digests = [*dict.fromkeys([*record["digests"], digest])]  # type: ignore[misc]
    if record["last"] != digest:
        if record["last"]:
            print(
                f"this site's data have changed during the run: it had {record['rows']} rows, and"
                f" now has {rows}",
                flush=True,
            )
        record = ConfigRecord({"run": run, "digests": digests, "last": digest, "rows": rows})
        if file is None:
            kept[DATA] = record
        else:
            save_records(RecordDict({DATA: record}), file)
    elif file is not None:
        # The files of runs that seem inactive are removed.
        file.touch()
    return digests.index(digest)
