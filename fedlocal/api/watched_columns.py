"""Validate the metric that a goal or best-round selection monitors, and find its direction."""

from fedlocal.rounds.directions import TRAIN_OBJECTIVE, infer_direction
from fedlocal.rounds.goal import Mode, choose_mode
from fedlocal.rounds.metrics import LOCAL_LOSS, is_model_metric_column
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.state_scores import list_evaluation_columns, list_held_out_sets
from fedlocal.utils.checks import did_you_mean


def resolve_mode(sim: Simulation, key: str, column: str, mode: Mode) -> Mode:
    """Return whether larger ("max") or smaller ("min") values of a monitored metric are better.

    Args:
        sim: The run.
        key: The setting that names the metric, such as "goal.metric", for error messages.
        column: The metric's name in the run's history, such as "test_loss".
        mode: The user's choice; "auto" infers the direction from the metric.

    Raises:
        ValueError: The run does not measure the metric, or its direction cannot be inferred.
    """
    columns = {**list_evaluation_columns(sim), LOCAL_LOSS: False}
    if column not in columns and is_model_metric_column(sim, column):
        return choose_mode(key, column, mode, sim.metrics.find_direction(column))
    columns |= {
        f"{one}_{name}": None
        for one, _ in list_held_out_sets(sim)
        for name in sim.metrics.model_metrics
    }
    defined = [name for name in columns if not _is_undefined(sim, name)]
    if column == TRAIN_OBJECTIVE and column not in columns:
        raise ValueError(
            f"{key}={column} is not a column of this run, which has no L2 term; use train_loss, or"
            " set model.l2"
        )
    if column not in columns:
        raise ValueError(
            f"{key}={column} is not a column of this run{did_you_mean(column, columns)}; it has"
            f" {', '.join(defined)}"
        )
    if column not in defined:
        raise ValueError(
            f"{key}={column} is not defined for this dataset; it has {', '.join(defined)}"
        )
    is_larger_better = infer_direction(column) if columns[column] is None else columns[column]
    return choose_mode(key, column, mode, is_larger_better)


def _is_undefined(sim: Simulation, column: str) -> bool:
    """Return whether the metric named `column` can have no value in this run.

    This holds for an accuracy in a regression, and for a `test_*` metric without a test set.
    """
    objective = sim.objective
    is_regression = (
        objective.sample_targets.is_floating_point() and not objective.decision.has_classes
    )
    lacks_classes = is_regression and "accuracy" in column
    return lacks_classes or (column.startswith("test_") and sim.test is None)
