"""Validate the metric that a goal or best-round selection monitors, and find its direction."""

from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE, infer_higher_is_better
from fedlocal.rounds.evaluations.state_scores import (
    get_evaluation_column_directions,
    list_held_out_sets,
)
from fedlocal.rounds.goal import Mode, describe_missing_set, resolve_min_max_mode
from fedlocal.rounds.metrics import LOCAL_LOSS, is_user_metric_column
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.checks import did_you_mean


def resolve_metric_direction(
    sim: Simulation, config_key: str, metric_name: str, mode: Mode
) -> Mode:
    """Return whether larger ("max") or smaller ("min") values of a monitored metric are better.

    Args:
        sim: The run.
        config_key: The setting that names the metric, such as "goal.metric", for error messages.
        metric_name: The metric's name in the run's history, such as "test_loss".
        mode: The user's choice; "auto" infers the direction from the metric.

    Raises:
        ValueError: The run does not measure the metric, or its direction cannot be inferred.
    """
    columns = {**get_evaluation_column_directions(sim), LOCAL_LOSS: False}
    if metric_name not in columns and is_user_metric_column(sim, metric_name):
        return resolve_min_max_mode(
            config_key, metric_name, mode, sim.metrics.find_direction(metric_name)
        )
    columns |= {
        f"{one}_{name}": None
        for one, _ in list_held_out_sets(sim)
        for name in sim.metrics.model_metrics
    }
    defined = [name for name in columns if not _is_metric_undefined(sim, name)]
    if metric_name == TRAIN_OBJECTIVE and metric_name not in columns:
        raise ValueError(
            f"{config_key}={metric_name} is not a column of this run, which has no L2 term; use"
            " train_loss, or set model.l2"
        )
    advice = describe_missing_set(
        metric_name, has_validation=sim.validation is not None, has_test=sim.test is not None
    )
    if metric_name not in columns:
        suggestion = "" if advice else did_you_mean(metric_name, defined)
        raise ValueError(
            f"{config_key}={metric_name} is not a column of this"
            f" run{suggestion}; it has {', '.join(defined)}{advice}"
        )
    if metric_name not in defined:
        raise ValueError(
            f"{config_key}={metric_name} is not defined for this dataset; it has"
            f" {', '.join(defined)}{advice}"
        )
    is_larger_better = (
        infer_higher_is_better(metric_name)
        if columns[metric_name] is None
        else columns[metric_name]
    )
    return resolve_min_max_mode(config_key, metric_name, mode, is_larger_better)


def _is_metric_undefined(sim: Simulation, metric_name: str) -> bool:
    """Return whether the metric named `metric_name` can have no value in this run.

    This holds for an accuracy in a regression, and for a `test_*` metric without a test set.
    """
    objective = sim.objective
    is_regression = (
        objective.sample_targets.is_floating_point() and not objective.decision.has_classes
    )
    lacks_classes = is_regression and "accuracy" in metric_name
    return lacks_classes or (metric_name.startswith("test_") and sim.test is None)
