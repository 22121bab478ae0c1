"""Find the columns that a run cannot measure, and refuse settings that read them."""

from fedlocal.rounds.directions import TRAIN_OBJECTIVE
from fedlocal.rounds.evaluations.l2_term import reports_train_objective
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.state_scores import get_evaluation_column_directions


def check_needed_metrics_measurable(sim: Simulation, has_remote_clients: bool) -> None:
    """Raise ValueError if a setting depends on a metric column that this run cannot measure.

    The settings are the stopping criterion `goal.metric`, and the loss from which an adaptive
    schedule chooses the number of local steps.

    Args:
        sim: The run.
        has_remote_clients: Whether the clients run on other machines.
    """
    period = sim.strategy.period
    empty_columns = list_unmeasurable_columns(sim, has_remote_clients)
    parts = "the personal parts of the model" if sim.has_personal else "the training examples"
    reason = f"is empty in every row, as {parts} stay on their machines"
    if sim.goal.is_set and sim.goal.metric in empty_columns:
        raise ValueError(
            f"goal.metric={sim.goal.metric} {reason}; use goal.metric=local_loss, the loss while"
            " clients train"
        )
    if period.column in empty_columns:
        name = type(period).__name__
        raise ValueError(f"{name} with loss={period.column} {reason}; use loss=local_loss")


def list_unmeasurable_columns(sim: Simulation, has_remote_clients: bool) -> tuple[str, ...]:
    """List the metric columns that stay empty, because the server lacks data or parameters.

    The training loss needs the clients' examples. If the clients run on other machines
    (`has_remote_clients`) and keep personal parameters there, the server cannot evaluate the model
    at all.
    """
    if sim.has_personal and has_remote_clients:
        return tuple(
            name for name in get_evaluation_column_directions(sim) if not name.startswith("client_")
        )
    if sim.train is not None:
        return ()
    return ("train_loss", TRAIN_OBJECTIVE) if reports_train_objective(sim) else ("train_loss",)
