"""Infer the scoring of a model that has one output for each binary label."""

from dataclasses import replace
from typing import Literal

from fedlocal.objective.scoring.decision import Decision
from fedlocal.objective.scoring.evidence import ScoringEvidence
from fedlocal.objective.scoring.loss_probe import LossProbe, are_losses_equal, is_loss_lower
from fedlocal.objective.scoring.settings import Scoring

# The kind of output that a loss takes. A distance, such as the squared error, takes "numbers".
LossInputKind = Literal["logits", "probabilities", "numbers", "unknown"]
# A probability near 0 that bfloat16 can subtract from 1.
_SMALL_PROBABILITY = 2.0**-7


def infer_binary_scoring(
    settings: Scoring, evidence: ScoringEvidence, negative_label: int
) -> Decision:
    """Infer how to score a model that has one output for each binary label.

    The result says whether the task is binary or multilabel, and whether the outputs are logits or
    probabilities. Unless the user has set either, floating-point targets with a loss unlike a
    classifier's are scored as a regression.

    Args:
        settings: The user's scoring settings, with `ignore_index` already inferred.
        evidence: Observations of the model, the loss and the targets.
        negative_label: The negative label, 0 or -1; the positive label is 1.
    """
    input_kind = infer_loss_input_kind(evidence, negative_label)
    shape = evidence.targets.shape
    task = "multilabel" if len(shape) == 2 and shape[1] > 1 else "binary"
    is_probability = input_kind == "probabilities" or (
        input_kind == "numbers" and negative_label == 0
    )
    outputs = "probabilities" if evidence.is_bounded or is_probability else "logits"
    scoring = replace(settings, task=settings.task or task, outputs=settings.outputs or outputs)
    decision = Decision(scoring, lowest=negative_label)
    if settings.outputs is not None:
        return decision
    if input_kind in ("numbers", "unknown") and settings.task is None:
        if evidence.targets.is_floating_point():
            decision = Decision(replace(settings, task="regression"))
        return decision.add_conflict(
            f"the targets are {negative_label} and 1, but the loss does not act like a"
            f" classifier's, and the run is scored as {decision.scoring.task}; give"
            f" scoring.task={task} for an accuracy, or scoring.task=regression for an R2"
        )
    if input_kind == "unknown":
        return decision.add_conflict(
            f"the outputs are read as {outputs}, which the loss does not confirm; give"
            " scoring.outputs=logits or scoring.outputs=probabilities"
        )
    if input_kind == "logits" and evidence.is_bounded:
        return decision.add_conflict(
            "the model's outputs stay between 0 and 1, but the loss takes logits; remove the"
            " model's final sigmoid, or confirm its outputs with scoring.outputs=probabilities"
        )
    return decision


def infer_loss_input_kind(evidence: ScoringEvidence, negative_label: int) -> LossInputKind:
    """Infer which kind of model output a loss for binary labels expects.

    The loss is evaluated on synthetic outputs.

    Args:
        evidence: The loss, with a sample of the model's outputs and the targets.
        negative_label: 0 or -1; the positive label is 1.

    Returns:
        "logits", "probabilities", "numbers" for a distance such as the squared error, or "unknown".
    """
    probe = evidence.probe

    def cost(negative: float, positive: float) -> float:
        return probe.compute_alternating((negative, positive), (negative_label, 1))

    right = cost(_SMALL_PROBABILITY, 1 - _SMALL_PROBABILITY)
    wrong = cost(1 - _SMALL_PROBABILITY, _SMALL_PROBABILITY)
    if not is_loss_lower(right, wrong):
        return "unknown"
    # The logarithm of a probability makes the loss of a positive far steeper near 0.
    missed = cost(_SMALL_PROBABILITY, _SMALL_PROBABILITY)
    slope = (missed - cost(_SMALL_PROBABILITY, 2 * _SMALL_PROBABILITY)) / _SMALL_PROBABILITY
    if is_loss_lower(right, missed) and slope > 6 * (missed - right):
        return "probabilities"
    if negative_label == 0 and _is_distance_loss(probe):
        return "numbers"
    if evidence.is_bounded:
        # As logits, 0 and 1 are too close for the loss to fall to a small part of its value.
        return "logits" if 0 < 0.05 * wrong < right else "probabilities"
    if _is_decision_threshold(probe, 0.0, negative_label):
        overshoots = negative_label < 0 and is_loss_lower(cost(-1, 1), cost(-1.25, 1.25))
        return "numbers" if overshoots else "logits"
    if is_loss_lower(cost(-0.25, 1), cost(0, 1)):
        return "logits" if is_loss_lower(cost(0, 0.25), cost(0, 0)) else "unknown"
    return "numbers" if is_loss_lower(cost(0, 1), cost(-0.25, 1)) else "unknown"


def _is_decision_threshold(probe: LossProbe, score: float, negative_label: int = 0) -> bool:
    """Return whether the model output `score` has the same loss for both binary labels.

    Such an output is the decision threshold, for example 0 for logits. `probe` evaluates the loss,
    and the labels are `negative_label` and 1.
    """
    scores = (score, score)
    negative = probe.compute_alternating(scores, (negative_label, negative_label))
    return are_losses_equal(negative, probe.compute_alternating(scores, (1, 1)))


def _is_distance_loss(probe: LossProbe) -> bool:
    """Return whether a loss acts like a distance between output and label, such as the MSE.

    `probe` evaluates the loss, to test that errors of 0.25 and 0.5 cost the same for the label 0 as
    for the label 1.
    """
    negative = probe.compute_alternating((0.25, 0.25), (0, 0))
    positive = probe.compute_alternating((0.75, 0.75), (1, 1))
    return are_losses_equal(negative, positive) and _is_decision_threshold(probe, 0.5)
