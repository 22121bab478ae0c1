"""A final layer with its loss and labels, and what they mean; nothing here uses fedlocal."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

N = 48


class Pair(NamedTuple):
    """A model and a loss.

    Attributes:
        shape: The output of the last linear layer for one example.
        last: Turns that output into the model's.
        loss: The loss.
        targets: The targets, [N, ...].
        task: The right task; None if there is neither an accuracy nor an R2.
        read: Turns outputs and targets into probabilities or numbers, and the truth. Ignored
            targets are removed, except in columns, where they are -1 or NaN.
    """

    shape: tuple[int, ...]
    last: Callable
    loss: Callable
    targets: Tensor
    task: str | None
    read: Callable | None


def identity(x):
    return x


def draw_classes(count, *shape):
    return torch.randint(count, (N, *shape), generator=torch.Generator().manual_seed(1))


def draw_numbers(*shape):
    return torch.randn(N, *shape, generator=torch.Generator().manual_seed(2), dtype=torch.float64)


def with_ignored(targets, value):
    flat = targets.flatten().clone()
    flat[::5] = value
    return flat.view_as(targets)


CLASS_WEIGHTS = (0.5, 1.0, 1.5)


def read_classes(output, targets, axis=1, ignored=-100):
    probabilities = output.softmax(axis).movedim(axis, -1).flatten(0, -2)
    labels = targets.flatten().long()
    kept = labels != ignored
    return probabilities[kept], labels[kept]


def read_class_vectors(output, targets):
    return output.softmax(1), targets.argmax(1)


def read_binary_logits(output, targets):
    return output.sigmoid().flatten(), (targets > 0).long().flatten()


def read_binary_probabilities(output, targets):
    return output.flatten(), targets.long().flatten()


def read_numbers(output, targets):
    return output.flatten(), targets.flatten().double()


def read_nonzero_numbers(output, targets):
    return output.flatten(1), targets.masked_fill(targets == 0, torch.nan).flatten(1)


def compute_dice_loss(probabilities, masks, axes):
    overlap = (probabilities * masks).sum(axes)
    total = (probabilities + masks).sum(axes)
    return 1 - ((2 * overlap + 1e-5) / (total + 1e-5)).mean()
