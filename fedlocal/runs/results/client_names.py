"""Store the names of a run's clients in its folder when the run starts."""

import json
from collections.abc import Sequence
from pathlib import Path

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.busy_files import delete_file
from fedlocal.utils.checksums import verify_checksum
from fedlocal.utils.reading import wrap_parse_errors
from fedlocal.utils.run_layout import CLIENT_NAMES


def write_client_names(folder: Path, names: Sequence[str] | None) -> None:
    """Write the clients' names to a JSON file in the run folder; delete the file for None."""
    path = folder / CLIENT_NAMES
    if names is None:
        delete_file(path)
    else:
        write_atomically(path, json.dumps({"format": FORMAT, "names": [*names]}) + "\n")


def read_client_names(folder: Path, expected_count: int) -> list[str] | None:
    """Read the `expected_count` client names from a run folder; None if none are stored.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / CLIENT_NAMES
    if not path.exists():
        return None
    verify_checksum(path)
    with wrap_parse_errors(path, "the names of a run's clients"):
        names = read_stored("client_names", path)["names"]
        if not isinstance(names, list) or [*map(type, names)] != [str] * expected_count:
            raise ValueError(f"it does not list {expected_count} names")
        return names
