"""Infer unset scoring settings from shapes, targets, the range of outputs and the loss."""

from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor

from fedlocal.objective.criteria import get_ignore_index
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.scoring.decision import Decision, Scoring
from fedlocal.objective.scoring.evidence import (
    ScoringEvidence,
    find_candidate_class_axes,
    has_integer_values,
    has_one_output_per_target,
    is_in_unit_range,
)
from fedlocal.objective.scoring.tasks import (
    disable_scoring_for_soft_labels,
    has_targets_summing_to_one,
    infer_binary_scoring,
    infer_class_index_scoring,
    infer_loss_input_kind,
    infer_one_hot_scoring,
    infer_regression_scoring,
    is_softmax_loss,
)


def prepare_outputs_for_metrics(
    decision: Decision, loss: Callable[..., Tensor], output: Tensor, targets: Tensor
) -> Evaluated:
    """Bundle a model's outputs and the targets with their interpretation, for the metrics.

    `decision` is the interpretation (task type, logits or probabilities) that was inferred before
    training. It may be pending or not fit these shapes, as when a user's `Method` evaluates another
    model. A new one is then inferred from `loss` and these tensors.
    """
    if decision.axis is not None:
        fits = decision.axis in find_candidate_class_axes(output.shape, targets.shape)
    else:
        has_task = decision.scoring.task is not None
        fits = not has_task or has_one_output_per_target(output.shape, targets.shape)
    if decision.is_open or not fits:
        settings = decision.scoring if decision.is_open else replace(decision.scoring, task=None)
        evidence = ScoringEvidence(
            output, targets, loss, compute_perturbed=list, read_targets=lambda: [targets]
        )
        decision = infer_scoring(settings, evidence)
    return Evaluated(output, targets, decision.rule, decision.scoring)


def infer_scoring(settings: Scoring, evidence: ScoringEvidence) -> Decision:
    """Infer the task type, the kind of outputs and the ignored target, for computing metrics.

    Only the fields of the user's `settings` that are None are inferred. The result has a warning
    for each observation that contradicts it.

    Raises:
        ValueError: The stated task does not fit the shapes of output and targets.
    """
    output = evidence.output.shape
    targets = evidence.targets.shape
    axes = find_candidate_class_axes(output, targets)
    if has_one_output_per_target(output, targets):
        if settings.task != "multiclass" or axes:
            decision = _infer_elementwise_scoring(settings, evidence, axes)
            return _add_probability_range_warning(decision, settings, evidence)
    elif axes := [axis for axis in axes if _is_class_count_allowed(settings, output[axis])]:
        decision = infer_class_index_scoring(settings, evidence, axes)
        return _add_probability_range_warning(decision, settings, evidence)

    # The shapes fit neither a classification nor a regression.
    no_task = Decision(Scoring(ignore_index=settings.ignore_index))
    is_regression = settings.task == "regression" or settings == Scoring()
    if is_regression and evidence.targets.is_floating_point():
        # Outputs such as quantiles have no R².
        return no_task
    if settings.task is None:
        return no_task.add_conflict(
            f"there is no accuracy, because no scoring.task fits a batch with outputs {[*output]}"
            f" and targets {[*targets]}; let forward return the scores of all classes for each"
            " target, or write a metric of your own"
        )
    needed = "for each class" if settings.task == "multiclass" else "for each target"
    raise ValueError(
        f"scoring.task={settings.task} needs one output {needed}, but a batch has outputs"
        f" {[*output]} and targets {[*targets]}; give another task, or leave it out"
    )


def _is_class_count_allowed(settings: Scoring, class_count: int) -> bool:
    """Return whether the user's `scoring.task` allows a class axis of `class_count` classes."""
    return settings.task in (None, "multiclass") or (settings.task == "binary" and class_count == 2)


def _infer_elementwise_scoring(
    settings: Scoring, evidence: ScoringEvidence, candidate_class_axes: list[int]
) -> Decision:
    """Infer the task type of a model that has exactly one output value for each target value.

    This may be a regression, a binary or multilabel classification, or a multiclass classification
    with one-hot targets. `candidate_class_axes` lists the output axes that could be the class axis
    in the last case.
    """
    if evidence.output.is_complex() or evidence.targets.is_complex():
        return Decision(Scoring("regression"))
    ignored = _find_ignored_targets(evidence)
    if settings.ignore_index is None:
        ignore_index = next(iter(ignored), get_ignore_index(evidence.loss))
        settings = replace(settings, ignore_index=ignore_index)
    if settings.task == "regression":
        return Decision(settings)
    values = evidence.values
    for value in {*ignored, settings.ignore_index} - {None}:
        values = values[values != value]
    if settings.task == "multiclass" or is_in_unit_range(values):
        if (decision := _try_one_hot_scoring(settings, evidence, candidate_class_axes)) is not None:
            return decision
    lowest = -1 if values[:3].tolist() in ([-1], [-1, 1]) else 0
    are_labels = lowest < 0 or (is_in_unit_range(values) and has_integer_values(values))
    if not (are_labels or settings.task or settings.outputs):
        return infer_regression_scoring(settings, evidence, values)
    decision = infer_binary_scoring(settings, evidence, lowest)
    if not (are_labels or is_in_unit_range(values)):
        return decision.add_conflict(
            f"the targets range from {values[0]:g} to {values[-1]:g}, and the metrics leave out"
            " those outside [0, 1]; give labels as 0 and 1, or name one with scoring.ignore_index"
        )
    if settings.task is None and any(
        has_targets_summing_to_one(evidence, axis) for axis in candidate_class_axes
    ):
        return replace(decision, conflicts=()).add_conflict(
            "the targets are one-hot, but no softmax was found in the model or the loss, and the"
            f" run is scored as {decision.scoring.task}; give scoring.task=multiclass to predict"
            f" the largest output, or confirm scoring.task={decision.scoring.task}"
        )
    return decision


def _try_one_hot_scoring(
    settings: Scoring, evidence: ScoringEvidence, candidate_class_axes: list[int]
) -> Decision | None:
    """Try to interpret targets of the outputs' shape as one-hot labels of a multiclass task.

    Returns:
        The scoring decision, which has no task if the targets turn out to be soft or multi-hot
        labels. None if another task should be tried, as when neither the model nor the loss applies
        a softmax.
    """
    shape = evidence.output.shape
    axes = [axis for axis in candidate_class_axes if _is_class_count_allowed(settings, shape[axis])]
    normalized = [
        axis for axis in axes if evidence.is_normalized(axis) or is_softmax_loss(evidence, axis)
    ]
    if settings.task == "multiclass":
        one_hot = [axis for axis in axes if has_targets_summing_to_one(evidence, axis)]
        return infer_one_hot_scoring(settings, evidence, (normalized + one_hot + axes)[0])
    if not normalized:
        return None
    decision = infer_one_hot_scoring(settings, evidence, normalized[0])
    if settings.task is not None:
        return decision
    if not has_integer_values(evidence.values):
        if settings.outputs is not None:
            return decision
        # Probabilities can be compared with fractions as numbers.
        return None if evidence.is_bounded else disable_scoring_for_soft_labels(settings)
    if all(((sample == 1).sum(decision.axis) <= 1).all() for sample in evidence.target_samples):
        return decision
    return Decision(Scoring(ignore_index=settings.ignore_index)).add_conflict(
        "there is no accuracy, because a softmax makes the classes exclusive and some examples have"
        " several; give scoring.task=multilabel to score each label by itself"
    )


def _find_ignored_targets(evidence: ScoringEvidence) -> list[int]:
    """Return the target values that an elementwise loss ignores, such as a padding value.

    A value is ignored if changing the outputs at its positions does not change the loss. If more
    than two values seem to be ignored, the result is empty.
    """
    probe = evidence.probe
    values = evidence.values
    candidates = evidence.ignore_index_candidates
    # Between the labels -1 and 1, the value 0 may mark a missing one.
    if len(values) <= 4 and has_integer_values(values) and values.tolist() != [-1, 0, 1]:
        # A loss may be flat for a label, as a hinge is. Its examples still count.
        candidates = [value for value in candidates if value not in (0, 1)]

    def is_ignored(value: int) -> bool:
        others = values[values != value]
        if not len(others):
            return False
        other = float(others[len(others) // 2])
        first = torch.full_like(probe.draw_output(), other)
        tried = [probe.draw_output(), 1 - probe.draw_output()]
        if not evidence.is_bounded and not is_in_unit_range(values):
            # A loss may be flat far from the target, or close to it.
            tried += [torch.full_like(first, one) for one in (value, other)]
        else:
            first = first.clamp(0.125, 0.875)
        return probe.is_target_ignored(value, other, first, tried)

    ignored = [*filter(is_ignored, candidates)]
    return [] if len(ignored) > 2 else ignored


def _add_probability_range_warning(
    decision: Decision, settings: Scoring, evidence: ScoringEvidence
) -> Decision:
    """Return `decision` with a warning if outputs declared as probabilities can leave [0, 1].

    With one output per target, the warning is added only if the loss expects logits, since a
    least-squares fit may rightly overshoot that range.
    """
    if settings.outputs != "probabilities" or evidence.is_bounded:
        return decision
    has_one_output = has_one_output_per_target(evidence.output.shape, evidence.targets.shape)
    if has_one_output and infer_loss_input_kind(evidence, decision.lowest) != "logits":
        return decision
    return decision.add_conflict(
        "scoring.outputs=probabilities, but the model's outputs do not stay between 0 and 1; give"
        " scoring.outputs=logits for logits and log-probabilities"
    )
