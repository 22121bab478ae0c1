"""Classification accuracy over examples, tokens, pixels or labels."""

from collections.abc import Callable
from math import nan
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.losses import cross_entropy

# Outputs are taken for probabilities if a confident wrong prediction costs more than this multiple
# of the loss at p = 1/2. It is 23 for binary cross-entropy clamped at 1e-7, 4 for a squared error.
CERTAIN = 10.0


class Count(NamedTuple):
    """Counts from which accuracy is computed.

    Attributes:
        right: Number of correct predictions; NaN if a counted element has no prediction.
        counted: Number of elements whose target is not ignored.
    """

    right: float
    counted: int


class Rule(NamedTuple):
    """Rule that converts a model's output into predicted classes.

    Attributes:
        axis: Class axis of the output; None for binary classification with one score per element.
        threshold: In the binary case, a score above this threshold predicts class 1.
        ignored: Target value that is ignored, in addition to all values below `lowest`.
        lowest: The smallest class label: -1 for binary labels -1 and 1, and otherwise 0.
    """

    axis: int | None
    threshold: float = 0.0
    ignored: int | None = None
    lowest: int = 0


def rule_of(output: Tensor, targets: Tensor, loss: Callable[..., Tensor]) -> Rule | None:
    """Return the rule that converts outputs into predictions; None if accuracy is undefined.

    The class axis is the axis of the output that the targets lack. With one score per element
    (binary or multi-label classification), the threshold is the score at which both classes have
    the same loss: 0 for logits, 0.5 for probabilities.

    Args:
        output: Output of the model, [B, ...].
        targets: [B, ...].
        loss: The loss of the run.

    >>> rule_of(torch.zeros(8, 5, 90), torch.zeros(8, 5, dtype=int), cross_entropy).axis
    2
    >>> images, loss = torch.zeros(8, 3, 4, 4), torch.nn.CrossEntropyLoss()
    >>> rule_of(images, torch.zeros(8, 4, 4, dtype=int), loss).axis
    1
    >>> rule_of(torch.zeros(8, 3), torch.zeros(8, 3), torch.nn.MSELoss())
    """
    shape, wanted = tuple(output.shape), tuple(targets.shape)
    if wanted in (shape, shape[:-1] if shape[-1:] == (1,) else shape):
        return _elementwise(output, targets, loss)
    if targets.is_floating_point() or targets.is_complex():
        return None
    fitting = [a for a in {1, len(shape) - 1} if shape[:a] + shape[a + 1 :] == wanted]
    if len(fitting) == 2:
        # Our cross_entropy has classes on the last axis, torch on axis 1; others set class_dim.
        last = function_of(loss) is cross_entropy or getattr(loss, "class_dim", None) == -1
        fitting = [len(shape) - 1] if last else [1]
    return Rule(fitting[0], ignored=ignored_target(loss)) if fitting else None


def _elementwise(output: Tensor, targets: Tensor, loss: Callable[..., Tensor]) -> Rule | None:
    floating = targets.is_floating_point()
    if floating and bool(((targets != 0) & (targets != 1)).any()):
        return None
    one, zero = torch.ones_like(targets[:1]), torch.zeros_like(targets[:1])
    if not floating and _are_signs(output, targets, loss):
        return Rule(None, 0.0, ignored_target(loss), lowest=-1)

    def costs(score: float) -> tuple[Tensor, Tensor]:
        scores = torch.full_like(output[:1], score)
        return loss(scores, one), loss(scores, zero)

    for threshold in (0.0, 0.5):
        try:
            at = costs(threshold)
            equal = bool(torch.isfinite(at[0])) and torch.allclose(*at, rtol=1e-5)
            # The costs of a squared error are equal at 0.5, too. Unlike that, a loss of
            # probabilities is very large for a confident wrong prediction.
            if equal and threshold and floating:
                equal = bool(costs(0.0)[0] > CERTAIN * at[0])
        except (RuntimeError, ValueError, IndexError):
            continue
        if equal:
            return Rule(None, threshold, ignored_target(loss))
    return None


def _are_signs(output: Tensor, targets: Tensor, loss: Callable[..., Tensor]) -> bool:
    """Return whether the targets are -1 and 1 and the loss treats -1 as a class, as hinge does.

    Other losses treat -1 as an unknown label. Their value changes if score and target are negated.
    """
    if targets.dtype == torch.bool or not bool((targets == -1).any() & (targets.abs() == 1).all()):
        return False
    score, one = torch.full_like(output[:1], 0.5), torch.ones_like(targets[:1])
    try:
        costs = [loss(*pair) for pair in ((score, -one), (-score, one), (score, one))]
    except (RuntimeError, ValueError, IndexError):
        return False
    return torch.allclose(costs[0], costs[1]) and not torch.allclose(costs[0], costs[2])


def count_right(output: Tensor, targets: Tensor, rule: Rule) -> Count:
    """Count the correct predictions, excluding the elements whose target is ignored."""
    counted = is_counted(targets, rule)
    right = (predicted_classes(output, targets, rule) == targets) & counted
    is_known = has_predictions(output, targets, rule)
    return Count(int(right.sum()) if is_known else nan, int(counted.sum()))


def has_predictions(output: Tensor, targets: Tensor, rule: Rule | None) -> bool:
    """Return whether the output has a prediction for every element whose target is not ignored.

    NaN is not a prediction. With several classes the largest score must be finite: otherwise the
    softmax is NaN, although `argmax` still returns a class. The other scores may be -inf, which
    excludes a class. In the binary case, an infinite score is a certain prediction.

    >>> outputs, targets = torch.tensor([[0.0, -torch.inf], [torch.nan, 0.0]]), torch.tensor([0, 0])
    >>> [has_predictions(outputs[:n], targets[:n], Rule(axis=1)) for n in (1, 2)]
    [True, False]
    """
    if rule is None:
        return not bool(output.isnan().any())
    if rule.axis is None:
        missing = output.isnan().reshape(targets.shape)
    else:
        missing = ~output.amax(rule.axis).isfinite()
    return not bool((missing & is_counted(targets, rule)).any())


def predicted_classes(output: Tensor, targets: Tensor, rule: Rule) -> Tensor:
    """Return the predicted class of every element, in the shape of the targets."""
    if rule.axis is None:
        above = (output > rule.threshold).reshape(targets.shape).to(targets.dtype)
        return above if rule.lowest == 0 else 2 * above - 1
    return output.argmax(rule.axis)


def classes_of(output: Tensor, targets: Tensor, rule: Rule) -> tuple[Tensor, Tensor]:
    """Return the predicted and the true class of every counted element, [m] and [m]."""
    counted = is_counted(targets, rule)
    return predicted_classes(output, targets, rule)[counted], targets[counted]


def scores_of(output: Tensor, targets: Tensor, rule: Rule) -> tuple[Tensor, Tensor]:
    """Return the scores of every counted element, and its true class, [m].

    Scores are [m, C], or [m] where each element has one score, of class 1 against class 0.
    """
    counted = is_counted(targets, rule)
    if rule.axis is None:
        right = targets[counted]
        return output.reshape(targets.shape)[counted], right if rule.lowest == 0 else right.clamp(0)
    return output.movedim(rule.axis, -1)[counted], targets[counted]


def is_counted(targets: Tensor, rule: Rule) -> Tensor:
    """Return a mask of the targets that are neither ignored nor below the smallest class label."""
    counted = torch.ones_like(targets, dtype=torch.bool)
    if targets.dtype != torch.bool:
        counted = targets >= rule.lowest
    return counted if rule.ignored is None else counted & (targets != rule.ignored)


def function_of(loss: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return the function inside of a `functools.partial`, or the loss itself."""
    return getattr(loss, "func", loss)


def ignored_target(loss: Callable[..., Tensor]) -> int | None:
    """Return the target that a loss leaves out: its `ignore_index`, or None."""
    bound = getattr(loss, "keywords", {})
    value = bound.get("ignore_index", getattr(loss, "ignore_index", None))
    return value if isinstance(value, int) else None
