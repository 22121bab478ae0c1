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
    """Number of elements that were predicted right, and of all that were counted.

    `right` is NaN where one of them has no prediction.
    """

    right: float
    counted: int


class Rule(NamedTuple):
    """Rule by which predictions are read off a model's output.

    axis: Axis of the output that has a score for each class; None where each element has one score,
    of class 1 against class 0.
    threshold: A score above it means class 1.
    ignored: Target that is not counted, besides all below `lowest`.
    lowest: The smallest class: -1 where the classes of one score are -1 and 1.
    """

    axis: int | None
    threshold: float = 0.0
    ignored: int | None = None
    lowest: int = 0


def rule_of(output: Tensor, targets: Tensor, loss: Callable[..., Tensor]) -> Rule | None:
    """Return the rule by which predictions are read off an output; None if there is no accuracy.

    Shapes decide: class scores stand along an axis that the targets lack. A score for each
    element (a binary class, or several labels an example) is compared with the value at which the
    loss of both classes is equal: 0 for logits, 0.5 for probabilities.

    Args:
        output: Output of the model, [B, ...].
        targets: [B, ...].
        loss: The loss of the run.

    >>> rule_of(torch.zeros(8, 5, 90), torch.zeros(8, 5, dtype=int), cross_entropy).axis
    2
    >>> pictures, loss = torch.zeros(8, 3, 4, 4), torch.nn.CrossEntropyLoss()
    >>> rule_of(pictures, torch.zeros(8, 4, 4, dtype=int), loss).axis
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
        # Our cross_entropy has scores along the last axis, torch along the second; others say it.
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
    """Return whether targets are -1 and 1, and -1 is a class to the loss, as to a hinge loss.

    To other losses it is an unknown label. The opposite score and class then cost something else.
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
    """Count the elements whose class is predicted, leaving out those that are ignored."""
    counted = is_counted(targets, rule)
    right = (predicted_classes(output, targets, rule) == targets) & counted
    is_known = has_predictions(output, targets, rule)
    return Count(int(right.sum()) if is_known else nan, int(counted.sum()))


def has_predictions(output: Tensor, targets: Tensor, rule: Rule | None) -> bool:
    """Return whether an output predicts every element that is counted.

    NaN is no prediction. Of the scores of several classes the largest must be finite: the softmax
    of others is NaN, and `argmax` would still name a class. -inf, the score of an excluded class,
    may stand beside it. A single infinite score is certain of its class.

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
    """Return the predicted and the right class of every counted element, [m] and [m]."""
    counted = is_counted(targets, rule)
    return predicted_classes(output, targets, rule)[counted], targets[counted]


def scores_of(output: Tensor, targets: Tensor, rule: Rule) -> tuple[Tensor, Tensor]:
    """Return the scores of every counted element, and its right class, [m].

    Scores are [m, C], or [m] where each element has one score, of class 1 against class 0.
    """
    counted = is_counted(targets, rule)
    if rule.axis is None:
        right = targets[counted]
        return output.reshape(targets.shape)[counted], right if rule.lowest == 0 else right.clamp(0)
    return output.movedim(rule.axis, -1)[counted], targets[counted]


def is_counted(targets: Tensor, rule: Rule) -> Tensor:
    """Return a mask of the targets that are counted: none below all classes, none ignored."""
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
