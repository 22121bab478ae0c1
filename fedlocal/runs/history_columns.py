"""Give all rows of a run's history the same columns, as scores appear during the run."""

from collections.abc import Mapping

from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.score_columns import split_score_column


def backfill_new_columns(history: list[Row]) -> None:
    """Add the columns that first appear in the last row to the earlier rows, as empty cells."""
    if new_columns := [column for column in history[-1] if column not in history[0]]:
        for row in history[:-1]:
            row.update({column: row.get(column) for column in new_columns})


def drop_placeholder_columns(
    history: list[Row], metrics: CustomMetrics, watched: Mapping[str, str]
) -> None:
    """Remove the empty columns of each metric that has turned out to return a dict.

    A strategy's rows have a metric's columns before the metric has been called.

    Args:
        history: The rows, of which the last is new.
        metrics: The run's metrics.
        watched: The setting, such as `goal.metric`, that reads each monitored column.

    Raises:
        ValueError: A setting reads such a column.
    """
    if not metrics.user_names:
        return
    scores = {column: split_score_column(column).score for column in history[-1]}
    sources = {score: metrics.find_source(score) for score in {*scores.values()}}
    keyed = {name for score, name in sources.items() if score != name} & {*metrics.user_names}
    for column, score in scores.items():
        if score not in keyed:
            continue
        rows = history if column in history[0] else history[-1:]
        if any(row.get(column) is not None for row in rows):
            continue
        if column in watched:
            entries = [key for key, one in scores.items() if one != sources[one] == score]
            raise ValueError(
                f"{watched[column]}={column} has no value, since the metric {score} returns a"
                f" dict; use one of {', '.join(entries)}"
            )
        for row in rows:
            row.pop(column, None)
