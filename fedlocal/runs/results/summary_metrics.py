"""Select the metrics for a result's summary and for its repr."""

from typing import Any

from fedlocal.rounds.directions import select_direction_overrides
from fedlocal.rounds.metrics import CLIENT_ACCURACY, Row
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.state_scores import get_evaluation_column_directions
from fedlocal.runs.results.result_files import find_latest_metric_value

# Metrics of the last row that a result prints.
REPR_METRICS = (
    "local_loss", "train_loss", "test_loss", "test_accuracy", "test_r2", CLIENT_ACCURACY,
    "uplink_bytes", "downlink_bytes", "sim_seconds",
)  # fmt: skip
_SCORE_PREFIXES = ("test_", "validation_", "client_", "global_client_")


def find_higher_is_better_flags(sim: Simulation | None, history: list[Row]) -> dict[str, bool]:
    """Return whether higher is better, by metric column, as the run's metrics declare it.

    Columns are omitted if their direction can be inferred from their name, as for "test_loss".
    """
    if sim is None:
        return {}
    # Only the history knows the columns of a `ModelMetric`.
    score_columns = (
        column for row in history[-1:] for column in row if column.startswith(_SCORE_PREFIXES)
    )
    directions = {column: sim.metrics.find_direction(column) for column in score_columns}
    # The metric's direction does not apply to its count or its standard deviation over clients.
    columns = (directions | get_evaluation_column_directions(sim)).items()
    return select_direction_overrides(
        {name: is_maximized for name, is_maximized in columns if not name.endswith(("_n", "_std"))}
    )


def summarize_best_round(row: Row) -> dict[str, Any]:
    """Return the summary's entries for the best round, given that round's metrics."""
    columns = [
        key for key in row if key.startswith(("test_", "validation_")) or key == CLIENT_ACCURACY
    ]
    return {"best_round": row["round"]} | {f"best_{key}": row[key] for key in columns}


def summarize_latest_evaluation(
    scoring_settings: dict[str, Any] | None, history: list[Row]
) -> dict[str, Any]:
    """Return the run summary's latest evaluation metrics, and their settings under "scoring".

    `scoring_settings` is `ScoringRecord.to_dict()`, which says how metrics interpret the model's
    outputs; None gives {}. If a resume changed these settings, the rounds before the change are
    ignored.
    """
    if scoring_settings is None:
        return {}
    rows = history[scoring_settings["first_round"] - 1 :] or history
    columns = [key for key in rows[-1] if key.startswith(_SCORE_PREFIXES)]
    return {key: find_latest_metric_value(rows, key) for key in columns} | {
        "scoring": scoring_settings
    }


def format_last_metrics(history: list[Row]) -> str:
    """Format the last round's main metrics as ", name=value" items, for the repr of a `Result`."""
    row = history[-1] if history else {}
    values = {key: row[key] for key in REPR_METRICS if row.get(key) is not None}
    return "".join(
        f", {key}={value:.6g}" if isinstance(value, float) else f", {key}={value}"
        for key, value in values.items()
    )
