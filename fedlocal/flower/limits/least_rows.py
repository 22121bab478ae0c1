"""Refuse to send a score or a loss that is computed on fewer rows than `allow.least_rows`."""

from typing import NoReturn

from omegaconf import DictConfig, ListConfig

from fedlocal.flower.refusals import Declined
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_scoring_settings
from fedlocal.objective.scoring.settings import Scoring
from fedlocal.rounds.cohorts.cohort import count_distinct_loss_examples
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray

# Ratio of class weights from which a loss is in effect that of some classes only.
_MAX_CLASS_WEIGHT_RATIO = 100


def check_class_weight_imbalance(loss: DictConfig, min_rows: int) -> None:
    """Raise Declined if the loss ignores a class, or its class weights differ over 100-fold.

    The site releases only losses over at least `min_rows` examples, and such a loss may in effect
    cover fewer. The examples are not actually counted, because that would reveal the labels.
    """
    ignored = loss.get("ignore_index")
    weights = loss.get("class_weights")
    if isinstance(ignored, int) and ignored >= 0:
        _raise_too_few_rows(
            min_rows, "a loss that ignores a class may have", "omit loss.ignore_index"
        )
    if (positive := loss.get("pos_weight")) is not None:
        weights = [1, *positive] if isinstance(positive, ListConfig) else [1, positive]
    if isinstance(weights, list | ListConfig) and max(weights) > _MAX_CLASS_WEIGHT_RATIO * min(
        weights
    ):
        advice = f"keep the class weights within a factor of {_MAX_CLASS_WEIGHT_RATIO}"
        _raise_too_few_rows(min_rows, "a loss with these weights may in effect have", advice)


def check_no_targets_ignored(sim: AnySimulation, scoring: Scoring, min_rows: int) -> None:
    """Raise Declined if `scoring.ignore_index` could exclude real targets from the evaluation.

    The site releases only metrics over at least `min_rows` examples, which such a setting could
    undercut. A negative index is allowed in classification, where it matches no class.
    """
    if scoring.ignore_index is None:
        return
    if scoring.ignore_index >= 0 or not get_scoring_settings(sim).has_classes:
        _raise_too_few_rows(
            min_rows, "a score that ignores a target may have", "omit scoring.ignore_index"
        )


def check_min_rows_per_metric(sim: AnySimulation, clients: IntArray, min_rows: int) -> None:
    """Raise Declined if a metric of one of these clients could cover under `min_rows` examples.

    A site sets this minimum to protect individual examples. It applies to each non-empty held-out
    set and, for a `fedlocal.Method`, also to the batches and the evaluated training loss.
    """
    tests = sim.client_test
    if tests is not None and any(0 < len(tests.rows[client]) < min_rows for client in clients):
        advice = "raise evaluate.client_fraction, or give evaluate.clients=false"
        _raise_too_few_rows(min_rows, "its held-out set has", advice)
    if isinstance(sim, MethodSimulation):
        # Its hooks decide how many batches a loss covers.
        if (sim.data.widths[clients] < min_rows).any():
            _raise_too_few_rows(min_rows, "a batch of this method has", "raise batch_size")
        if sim.batch_order == "replacement" and min_rows > 1:
            _raise_too_few_rows(
                min_rows, "a batch of batch_order=replacement may have", "use batch_order=epoch"
            )
        if 0 < sim.evaluate.train_examples < min_rows * len(sim.clients):
            _raise_too_few_rows(
                min_rows, "its train_loss may have", "give evaluate.train_examples=0"
            )


def check_min_rows_per_train_loss(
    sim: Simulation, plan: RoundPlan, batch_positions: IntArray | None, min_rows: int
) -> None:
    """Raise Declined if a client's training loss in a round would cover too few examples.

    Args:
        sim: The run.
        plan: The round's clients at this site, and their numbers of local steps.
        batch_positions: Each client's position in its batch sequence; None with
            `batch_order=round`.
        min_rows: The fewest examples over which the site is willing to release a loss.
    """
    if (
        len(plan.members)
        and min(count_distinct_loss_examples(sim, plan, batch_positions)) < min_rows
    ):
        advice = "raise H or batch_size, or give privacy=example, which sends no loss"
        _raise_too_few_rows(min_rows, "the loss of this round has", advice)


def _raise_too_few_rows(min_rows: int, subject: str, advice: str) -> NoReturn:
    """Raise Declined because a loss or metric covers fewer examples than the site allows.

    The message reads "its rule allow.least_rows needs {min_rows} rows, and {subject} fewer;
    {advice}", so `subject` is a phrase such as "a batch has".
    """
    raise Declined(
        f"its rule allow.least_rows needs {min_rows} rows, and {subject} fewer; {advice}"
    )
