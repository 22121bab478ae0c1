"""Infer the scoring of a regression, and check that its loss favors outputs equal to targets."""

from dataclasses import replace
from math import prod

import torch
from torch import Tensor

from fedlocal.objective.scoring.decision import Decision
from fedlocal.objective.scoring.evidence import (
    ScoringEvidence,
    has_integer_values,
    is_in_unit_range,
)
from fedlocal.objective.scoring.loss_probe import is_loss_lower
from fedlocal.objective.scoring.settings import Scoring

# Keeps logarithms finite.
_SMALL = 1e-3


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
    """Return a scoring decision that turns accuracy and R² off, because the labels are soft.

    It is used for a classification loss with fractional targets. Its warning tells the user to set
    `scoring.task`.
    """
    return Decision(settings).add_conflict(
        "there is neither an accuracy nor an R2, because the loss is a classifier's and the targets"
        " are fractions; scoring.task=multiclass, binary or multilabel rounds them to labels"
    )
