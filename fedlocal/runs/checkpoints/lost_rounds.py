"""Upper bounds on the last round that an interrupted process has computed."""

from pathlib import Path

from fedlocal.rounds.ledger import load_ledger
from fedlocal.utils.reading import wrap_parse_errors
from fedlocal.utils.run_layout import LEDGER, METRICS_CSV


def find_next_checkpoint_round(completed_rounds: int, every: int, last_round: int) -> int:
    """Return the round of the next scheduled checkpoint, or `last_round` if that comes first.

    `every` is the number of rounds between checkpoints; 0 schedules none.

    >>> find_next_checkpoint_round(4, 4, 16)
    8
    >>> find_next_checkpoint_round(13, 4, 15)
    15
    >>> find_next_checkpoint_round(3, 0, 16)
    16
    """
    scheduled_round = (completed_rounds // every + 1) * every if every else last_round
    return max(completed_rounds, min(last_round, scheduled_round))


def bound_next_checkpoint_round(completed_rounds: int, last_round: int) -> int:
    """Return an upper bound on the round of the next checkpoint, if the schedule is unknown.

    This bounds how far an interrupted process got after its checkpoint at `completed_rounds`.
    Either a signal stopped it there, or its checkpoint interval divides that number. So the bound
    is twice `completed_rounds`, but at most `last_round`; with no completed round it is
    `last_round`.

    >>> bound_next_checkpoint_round(6, 16), bound_next_checkpoint_round(12, 16)
    (12, 16)
    """
    return find_next_checkpoint_round(completed_rounds, completed_rounds, last_round)


def count_rounds_in_metrics(folder: Path) -> int:
    """Count the rounds in a run folder's metrics.csv, including a partly written last row.

    The result is 0 if the file does not exist.
    """
    table = folder / METRICS_CSV
    return len(table.read_bytes().splitlines()[1:]) if table.is_file() else 0


def count_rounds_in_files(folder: Path) -> int:
    """Return the number of rounds in a run folder's metrics.csv or ledger, whichever has more.

    The ledger is the file with each round's steps and bytes. It may have more rounds, because it is
    replaced only when a run finishes, whereas each start or resume rewrites metrics.csv. A missing
    file counts as 0 rounds.

    Raises:
        FileRefused: The ledger is damaged.
    """
    path = folder / LEDGER
    with wrap_parse_errors(path, "a ledger"):
        recorded = len(load_ledger(path).records) if path.is_file() else 0
    return max(recorded, count_rounds_in_metrics(folder))
