"""Upper bounds on the last round that an interrupted process has computed."""

from pathlib import Path

from fedlocal.rounds.ledger import load_ledger
from fedlocal.utils.reading import explain_parse_errors
from fedlocal.utils.run_layout import LEDGER, METRICS_CSV


def find_next_checkpoint(done: int, every: int, last: int) -> int:
    """Return the round at which the checkpoint after round `done` is due, or the `last` round.

    >>> find_next_checkpoint(4, 4, 16)
    8
    >>> find_next_checkpoint(13, 4, 15)
    15
    >>> find_next_checkpoint(3, 0, 16)
    16
    """
    return max(done, min(last, (done // every + 1) * every if every else last))


def bound_next_checkpoint(done: int, last: int) -> int:
    """Return the latest next checkpoint of a process that saved round `done`, for any schedule.

    Either a signal stopped the process there, or its interval divides `done`.

    >>> bound_next_checkpoint(6, 16), bound_next_checkpoint(12, 16)
    (12, 16)
    """
    return find_next_checkpoint(done, done, last)


def count_rounds_in_metrics(folder: Path) -> int:
    """Return the number of rounds in metrics.csv, whose last row may be incomplete."""
    table = folder / METRICS_CSV
    return len(table.read_bytes().splitlines()[1:]) if table.is_file() else 0


def count_rounds_in_files(folder: Path) -> int:
    """Return the last round that a folder's table or ledger shows.

    Each command rewrites the table, but the ledger of a finished run stays until the next end.

    Raises:
        FileRefused: The ledger is damaged.
    """
    path = folder / LEDGER
    with explain_parse_errors(path, "a ledger"):
        recorded = len(load_ledger(path).records) if path.is_file() else 0
    return max(recorded, count_rounds_in_metrics(folder))
