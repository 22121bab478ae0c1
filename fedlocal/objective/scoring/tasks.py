"""Infer the scoring of each kind of task: one output per class, binary labels, and regression."""

from dataclasses import replace
from math import inf, prod
from typing import Literal

import torch
from torch import Tensor

from fedlocal.objective.criteria import Classes, get_ignore_index, unwrap_partial
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.scoring.decision import Decision, Scoring
from fedlocal.objective.scoring.evidence import (
    LossProbe,
    ScoringEvidence,
    are_losses_equal,
    has_integer_values,
    is_in_unit_range,
    is_loss_lower,
    remove_axis,
    sums_to_one,
)
from fedlocal.objective.steps.target_weights import is_standard_cross_entropy

# Probability of the predicted class in a probe.
_CERTAINTY = 0.875

# The kind of output that a loss takes. A distance, such as the squared error, takes "numbers".
LossInputKind = Literal["logits", "probabilities", "numbers", "unknown"]
# A probability near 0 that bfloat16 can subtract from 1.
_SMALL_PROBABILITY = 2.0**-7

# Keeps logarithms finite.
_SMALL = 1e-3


def infer_class_index_scoring(
    settings: Scoring, evidence: ScoringEvidence, candidate_class_axes: list[int]
) -> Decision:
    """Infer how to score a classifier whose targets are class indices.

    This determines the class axis among the candidates `candidate_class_axes`, whether the outputs
    are logits or probabilities, and the ignored target. The result has no task if the targets turn
    out not to be class indices.
    """
    loss = evidence.loss
    # Axis 1 is the most likely, as in torch, unless the loss is known to prefer the last.
    is_last = unwrap_partial(loss) is cross_entropy or getattr(loss, "class_dim", None) == -1
    axes = sorted(candidate_class_axes, reverse=is_last)
    declared = get_ignore_index(loss)
    if is_standard_cross_entropy(loss) or isinstance(loss, Classes):
        return _build_multiclass_scoring(settings, evidence, axes[0], declared)
    if not has_integer_values(evidence.values):
        return _disable_scoring_with_warning(settings, evidence)

    costs = {axis: _compute_correct_prediction_loss(evidence, axis) for axis in axes}
    best_axis = min((one for one in axes if costs[one] < inf), key=costs.__getitem__, default=None)
    is_classifier = settings.task or settings.outputs or not evidence.targets.is_floating_point()
    if best_axis is None and not is_classifier:
        return _disable_scoring_with_warning(settings, evidence)
    axis = best_axis or axes[0]

    # Metrics leave out one value. A class is preferred, since they skip other targets anyway.
    ignored = _find_ignored_targets(evidence, axis)
    values = ignored if declared is None else [declared, *ignored]
    classes = [value for value in values if 0 <= value < evidence.output.shape[axis]]
    ignore_index = next(iter(classes + ignored + values), None)
    decision = _build_multiclass_scoring(settings, evidence, axis, ignore_index)
    if best_axis is None and settings.task is None:
        return decision.add_conflict(
            "the largest output counts as the predicted class, but the loss does not ask for the"
            " largest output at each label, as with shifted, ordinal or renumbered labels; confirm"
            " this reading with scoring.task=multiclass, or write a metric of your own"
        )
    return _add_ignore_index_warning(decision, settings, evidence, ignored)


def infer_one_hot_scoring(settings: Scoring, evidence: ScoringEvidence, axis: int) -> Decision:
    """Infer how to score a classifier whose targets are one-hot along `axis`.

    Unless `settings` states it, this infers whether the outputs are logits or probabilities.
    """
    return replace(_build_multiclass_scoring(settings, evidence, axis, None), is_one_hot=True)


def has_targets_summing_to_one(evidence: ScoringEvidence, axis: int) -> bool:
    """Return whether the targets sum to 1 along an axis, as one-hot and soft labels do."""
    return all(sums_to_one(sample, axis) for sample in evidence.target_samples)


def is_softmax_loss(evidence: ScoringEvidence, axis: int) -> bool:
    """Return whether the loss applies a softmax to the model's outputs along `axis`.

    The test is that adding the same number to the scores of all classes leaves the loss unchanged.
    """
    probe = evidence.probe
    if probe.output_shape != probe.target_shape:
        labels = probe.draw_labels(_list_classes_in_targets(evidence, axis), axis)
        return probe.applies_softmax(labels, axis)
    labels = probe.draw_labels(torch.arange(probe.output_shape[axis], device="cpu"), axis)
    return probe.applies_softmax(probe.encode_labels(labels, axis), axis)


def _build_multiclass_scoring(
    settings: Scoring, evidence: ScoringEvidence, axis: int, inferred_ignore_index: int | None
) -> Decision:
    """Build a classifier's scoring decision, inferring whether it outputs logits or probabilities.

    The decision carries a warning if both the model and the loss are found to apply a softmax. The
    user's `settings` take precedence over inferred values.
    """
    if settings.ignore_index is not None:
        inferred_ignore_index = settings.ignore_index
    scoring = Scoring(
        settings.task or "multiclass", settings.outputs or "logits", inferred_ignore_index
    )
    if settings.outputs is not None or not evidence.is_bounded:
        return Decision(scoring, axis)
    decision = Decision(replace(scoring, outputs="probabilities"), axis)
    if not is_softmax_loss(evidence, axis):
        return decision
    if not evidence.is_normalized(axis):
        # Only the loss turns these outputs into probabilities of exclusive classes.
        return Decision(scoring, axis)
    return decision.add_conflict(
        "the model ends in a softmax, and the loss applies another; remove the model's softmax, or"
        " confirm its outputs with scoring.outputs=probabilities"
    )


def _disable_scoring_with_warning(settings: Scoring, evidence: ScoringEvidence) -> Decision:
    """Turn accuracy and R² off, with a warning, for several outputs that are not class scores."""
    return Decision(Scoring(ignore_index=settings.ignore_index)).add_conflict(
        "there is neither an accuracy nor an R2, because the outputs"
        f" {[*evidence.output.shape[1:]]} of an example are neither class scores nor one number for"
        " each target; give scoring.task=multiclass for class numbers, or"
        " scoring.task=regression with a metric of your own"
    )


def _list_classes_in_targets(evidence: ScoringEvidence, class_axis: int) -> Tensor:
    """Return the distinct target values that are valid class indices; [0] if there are none.

    The number of classes is the size of the model's output along `class_axis`.
    """
    values = evidence.values
    classes = values[(values >= 0) & (values < evidence.output.shape[class_axis])]
    return classes if len(classes) else values.new_zeros(1)


def _compute_correct_prediction_loss(evidence: ScoringEvidence, class_axis: int) -> float:
    """Return the loss of synthetic correct predictions, assuming classes along `class_axis`.

    The result is inf if some wrong predictions, such as labels shifted by one, do not have a higher
    loss. The loss then does not act like a classification loss along this axis.
    """
    probe = evidence.probe
    labels = probe.draw_labels(_list_classes_in_targets(evidence, class_axis), class_axis)
    count = probe.output_shape[class_axis]
    mistakes = [(labels + 1) % count, (labels - 1) % count]
    if labels.dim() > 1:
        mistakes += [labels.roll(-1, 1), labels.transpose(1, -1).reshape(labels.shape)]

    def compute_loss(predicted: Tensor) -> float:
        return probe.compute(probe.encode_labels(predicted, class_axis, _CERTAINTY), labels)

    correct_loss = compute_loss(labels)
    wrong_losses = (compute_loss(mistake) for mistake in mistakes if not mistake.equal(labels))
    return correct_loss if all(is_loss_lower(correct_loss, one) for one in wrong_losses) else inf


def _find_ignored_targets(evidence: ScoringEvidence, axis: int) -> list[int]:
    """Return the target values that a classification loss ignores, such as a padding index.

    A value is ignored if changing the outputs at its positions does not change the loss. `axis` is
    the output's class axis. If all tested values seem to be ignored, the result is empty.
    """
    probe = evidence.probe
    classes = _list_classes_in_targets(evidence, axis)
    shape = remove_axis(probe.output_shape, axis)
    count = probe.output_shape[axis]

    def predict(label: int) -> Tensor:
        return probe.encode_labels(torch.full(shape, label % count, device="cpu"), axis, _CERTAINTY)

    def is_ignored(value: int) -> bool:
        others = classes[classes != value]
        if not len(others):
            return False
        other = int(others[len(others) // 2])
        # The other outputs are right, so that a loss of the hardest targets reads these.
        tried = [predict(value + 1), probe.draw_output()]
        return probe.is_target_ignored(value, other, predict(other), tried, axis)

    ignored = [*filter(is_ignored, evidence.ignore_index_candidates)]
    # A loss that ignores every value has not read these examples at all.
    return [] if ignored == evidence.ignore_index_candidates else ignored


def _add_ignore_index_warning(
    decision: Decision, settings: Scoring, evidence: ScoringEvidence, ignored_targets: list[int]
) -> Decision:
    """Return `decision` with a warning if the loss and the metrics may ignore different targets.

    `ignored_targets` lists the target values that the loss was observed to ignore.
    """
    assert decision.axis is not None
    classes = range(evidence.output.shape[decision.axis])
    known = {*ignored_targets, decision.scoring.ignore_index}
    if stray := [
        one for one in evidence.ignore_index_candidates if one not in classes and one not in known
    ]:
        return decision.add_conflict(
            f"the metrics leave out the target {stray[0]}, which is none of the classes 0 to"
            f" {classes[-1]}, although the loss reads it; number the classes from 0, or confirm"
            f" this with scoring.ignore_index={stray[0]}"
        )
    unread = [
        one for one in ignored_targets if one in classes and one != get_ignore_index(evidence.loss)
    ]
    # One ignored class among tokens is padding. Elsewhere it may only have a weight of 0.
    is_padding = unread == [decision.scoring.ignore_index] and evidence.output.dim() == 3
    if not unread or is_padding or settings.ignore_index is not None:
        return decision
    return decision.add_conflict(
        f"the loss ignores the classes {unread}, and the metrics leave out class"
        f" {decision.scoring.ignore_index}; confirm this with scoring.ignore_index, or count all"
        " classes with scoring.ignore_index=-100"
    )


def infer_binary_scoring(
    settings: Scoring, evidence: ScoringEvidence, negative_label: int
) -> Decision:
    """Infer how to score a model that has one output for each binary label.

    The result says whether the task is binary or multilabel, and whether the outputs are logits or
    probabilities. Unless the user has set either, floating-point targets with a loss unlike a
    classifier's are scored as a regression. `settings` already has the inferred `ignore_index`. The
    labels are `negative_label`, 0 or -1, and 1.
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
    """Infer which kind of output a loss expects for the labels `negative_label`, 0 or -1, and 1."""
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
    if negative_label == 0:
        # For a distance, such as the MSE, errors of 0.25 and 0.5 cost the same for both labels.
        negative = probe.compute_alternating((0.25, 0.25), (0, 0))
        positive = probe.compute_alternating((0.75, 0.75), (1, 1))
        if are_losses_equal(negative, positive) and _is_decision_threshold(probe, 0.5):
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
    """Return whether the output `score` has the same loss for both labels, as the logit 0 has."""
    scores = (score, score)
    negative = probe.compute_alternating(scores, (negative_label, negative_label))
    return are_losses_equal(negative, probe.compute_alternating(scores, (1, 1)))


def infer_regression_scoring(
    settings: Scoring, evidence: ScoringEvidence, distinct_targets: Tensor
) -> Decision:
    """Return the decision to score a model as a regression, after checking that this is plausible.

    The decision carries a warning if, for example, the loss favors outputs other than the targets.
    It has no task if the targets turn out to be a classifier's soft labels. `distinct_targets`
    holds the distinct target values in ascending order.
    """
    regression = Decision(replace(settings, task="regression"))
    probe = evidence.probe
    count = prod(probe.target_shape)
    places = torch.linspace(0, len(distinct_targets) - 1, count, dtype=torch.float64, device="cpu")
    targets = distinct_targets[places.round().long()].view(probe.target_shape)
    if evidence.is_bounded and not is_in_unit_range(distinct_targets):
        return regression.add_conflict(
            f"the targets range from {distinct_targets[0]:g} to {distinct_targets[-1]:g}, but the"
            " model's outputs stay between 0 and 1; give labels as 0 and 1, or confirm an R2 with"
            " scoring.task=regression"
        )
    exact = probe.compute(targets, targets)
    if exact == 0:
        return regression
    if len(distinct_targets) == 2 and has_integer_values(distinct_targets):
        return regression.add_conflict(
            f"the targets are only {distinct_targets[0]:g} and {distinct_targets[1]:g}, and get no"
            " accuracy; give labels as 0 and 1, or confirm an R2 with scoring.task=regression"
        )

    def is_better(output: Tensor) -> bool:
        output = output.clamp(_SMALL, 1 - _SMALL) if evidence.is_bounded else output
        return is_loss_lower(probe.compute(output, targets), exact)

    if is_in_unit_range(distinct_targets) and is_better(targets.logit(_SMALL)):
        return disable_scoring_for_soft_labels(settings)
    centered = targets - targets.mean()
    spread = centered.abs().mean()
    others = [targets + spread, targets - spread, centered, targets.clamp(_SMALL).log()]
    if not any(map(is_better, others)):
        return regression
    return regression.add_conflict(
        "R2, mse and mae compare the outputs with the targets, but the loss asks for other outputs,"
        " such as logarithms or logits; confirm this reading with scoring.task=regression, or write"
        " a metric of your own"
    )


def disable_scoring_for_soft_labels(settings: Scoring) -> Decision:
    """Turn accuracy and R² off, with a warning, for a classifier with fractional targets."""
    return Decision(settings).add_conflict(
        "there is neither an accuracy nor an R2, because the loss is a classifier's and the targets"
        " are fractions; scoring.task=multiclass, binary or multilabel rounds them to labels"
    )
