"""Upper bounds on the last round that an interrupted process has computed."""

from pathlib import Path

from fedlocal.rounds.ledger import load_ledger
from fedlocal.utils.reading import explain_parse_errors
from fedlocal.utils.run_layout import LEDGER, METRICS_CSV


def find_next_checkpoint(completed_rounds: int, every: int, last_round: int) -> int:
    """Return the round of the next scheduled checkpoint, or `last_round` if that comes first.

    `every` is the number of rounds between checkpoints; 0 schedules none.

    >>> find_next_checkpoint(4, 4, 16)
    8
    >>> find_next_checkpoint(13, 4, 15)
    15
    >>> find_next_checkpoint(3, 0, 16)
    16
    """
    scheduled_round = (completed_rounds // every + 1) * every if every else last_round
    return max(completed_rounds, min(last_round, scheduled_round))


def bound_next_checkpoint(completed_rounds: int, last_round: int) -> int:
    """Return an upper bound on the round of the next checkpoint, if the schedule is unknown.

    The process saved after `completed_rounds` either because a signal stopped it, or because its
    checkpoint interval divides that number.

    >>> bound_next_checkpoint(6, 16), bound_next_checkpoint(12, 16)
    (12, 16)
    """
    return find_next_checkpoint(completed_rounds, completed_rounds, last_round)


def count_rounds_in_metrics(folder: Path) -> int:
    """Return the number of rounds in metrics.csv, whose last row may be incomplete."""
    table = folder / METRICS_CSV
    return len(table.read_bytes().splitlines()[1:]) if table.is_file() else 0


def count_rounds_in_files(folder: Path) -> int:
    """Return the number of rounds in a run folder's metrics.csv or ledger, whichever has more.

    Each command rewrites metrics.csv, but the ledger is replaced only when a run finishes.

    Raises:
        FileRefused: The ledger is damaged.
    """
    path = folder / LEDGER
    with explain_parse_errors(path, "a ledger"):
        recorded = len(load_ledger(path).records) if path.is_file() else 0
    return max(recorded, count_rounds_in_metrics(folder))
