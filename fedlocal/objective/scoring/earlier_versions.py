"""Recognize the runs whose scores versions up to 0.7 computed with another meaning."""

from fedlocal.objective.accuracy import get_ignore_index
from fedlocal.objective.scoring.binary import infer_loss_input_kind, is_decision_threshold
from fedlocal.objective.scoring.decision import Decision
from fedlocal.objective.scoring.evidence import ScoringEvidence, has_integer_values
from fedlocal.objective.scoring.multiclass import rank_class_axes
from fedlocal.objective.scoring.shapes import (
    find_candidate_class_axes,
    has_one_output_per_target,
    remove_axis,
)


def is_scored_differently_in_0_7(decision: Decision, evidence: ScoringEvidence) -> bool:
    """Return whether fedlocal 0.7 and earlier interpreted a run's outputs differently in metrics.

    `decision` is the current interpretation (task type, class axis, threshold, ignored target), and
    `evidence` holds the loss and a sample of outputs and targets.
    """
    output = tuple(evidence.output.shape)
    targets = tuple(evidence.targets.shape)
    are_floats = evidence.targets.is_floating_point()
    ignored = decision.scoring.ignore_index
    rule = decision.rule
    if decision.scoring.task is None:
        return has_one_output_per_target(output, targets)
    if rule is None:
        return ignored is not None or not (are_floats or evidence.targets.is_complex())
    # These versions left out negative integers, and the attribute `ignore_index` of the loss.
    if _replace_negative_with_none(ignored) != _replace_negative_with_none(
        get_ignore_index(evidence.loss)
    ):
        return True
    if rule.axis is not None:
        # They took logits, with integer labels that lack the usual class axis.
        usual = rank_class_axes(evidence, find_candidate_class_axes(output, targets))[0]
        is_usual = rule.axis == usual and remove_axis(output, usual) == targets
        return are_floats or not is_usual or rule.threshold > 0
    has_columns = len(targets) == 2 and targets[1] > 1
    is_multilabel = decision.scoring.task == "multilabel"
    if targets not in (output, output[:-1]) or has_columns != is_multilabel:
        return True
    if are_floats and (
        ignored is not None or rule.lowest < 0 or not has_integer_values(evidence.values)
    ):
        return True
    if are_floats and infer_loss_input_kind(evidence, rule.lowest) == "numbers":
        return True
    # Their threshold was the score at which both labels cost the same.
    return not is_decision_threshold(evidence.probe, rule.threshold, rule.lowest)


def _replace_negative_with_none(value: int | None) -> int | None:
    """Return the value, or None if it is negative."""
    return None if value is None or value < 0 else value
