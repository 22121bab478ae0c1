"""Tasks, losses, final layers and forms of labels that need no statement and get no warning."""

from functools import partial
from itertools import product

import torch
from torch import nn
from torch.nn import functional as F

from tests.support.scoring.pairs import (
    CLASS_WEIGHTS,
    Pair,
    compute_dice_loss,
    draw_classes,
    draw_numbers,
    identity,
    read_binary_logits,
    read_binary_probabilities,
    read_classes,
    read_numbers,
    with_ignored,
)


def compute_log_loss(p, y, weight=1.0, gamma=0.0):
    positive = weight * y * (1 - p) ** gamma * (p + 1e-7).log()
    return -(positive + (1 - y) * p**gamma * (1 - p + 1e-7).log()).mean()


def compute_foreground_loss(output, y):
    p = output.softmax(1)[:, 1:]
    masks = F.one_hot(y, 3).movedim(-1, 1)[:, 1:]
    return 1 - (2 * (p * masks).sum((2, 3)) / (p + masks).sum((2, 3))).mean()


# Losses of probabilities and of labels in their shape.
BINARY_LOSSES = {
    "plain": F.binary_cross_entropy,
    "weighted": partial(compute_log_loss, weight=20.0),
    "focal": partial(compute_log_loss, weight=0.33, gamma=2.0),
    "dice": partial(compute_dice_loss, axes=0),
}
CLASS_LOSSES = {
    "weighted": lambda p, y: -(p.new_tensor(CLASS_WEIGHTS) * y * p.log()).sum(1).mean(),
    "focal": lambda p, y: -((1 - p) ** 2 * y * p.log()).sum(1).mean(),
    "dice": partial(compute_dice_loss, axes=0),
}
# A final layer, and the function that turns its output into probabilities.
BINARY_LAYERS = {"logit": (identity, torch.sigmoid), "sigmoid": (torch.sigmoid, identity)}
CLASS_LAYERS = {
    "logits": (identity, nn.Softmax(1)),
    "softmax": (nn.Softmax(1), identity),
    "log_softmax": (nn.LogSoftmax(1), torch.exp),
}
# The shape of an output, and the targets.
BINARY_FORMS = {
    "integers": ((1,), draw_classes(2)),
    "floats": ((), draw_classes(2).double()),
    "column": ((1,), draw_classes(2, 1).double()),
    "labels": ((4,), draw_classes(2, 4).double()),
}
CLASS_FORMS = {
    "integers": draw_classes(3),
    "floats": draw_classes(3).double(),
    "column": draw_classes(3, 1),
    "one_hot": F.one_hot(draw_classes(3)).double(),
}


def build_binary(loss, layer, form):
    last, to_probabilities = BINARY_LAYERS[layer]
    shape, targets = BINARY_FORMS[form]

    def compute_loss(output, y):
        return BINARY_LOSSES[loss](to_probabilities(output), y.to(output).view_as(output))

    def read(output, y):
        return to_probabilities(output).squeeze(), y.squeeze().long()

    task = "multilabel" if form == "labels" else "binary"
    return Pair(shape, last, compute_loss, targets, task, read)


def build_multiclass(loss, layer, form):
    last, to_probabilities = CLASS_LAYERS[layer]

    def read(output, y):
        return to_probabilities(output), y.argmax(1) if form == "one_hot" else y.flatten().long()

    def compute_loss(output, y):
        probabilities, labels = read(output, y)
        return CLASS_LOSSES[loss](probabilities, F.one_hot(labels, 3))

    return Pair((3,), last, compute_loss, CLASS_FORMS[form], "multiclass", read)


def build_ignoring(shape, axis, value):
    def compute_loss(output, y):
        return F.cross_entropy(output.movedim(axis, 1), y, ignore_index=value)

    places = shape[1:] if axis == 1 else shape[:-1]
    targets = with_ignored(draw_classes(3, *places), value)
    read = partial(read_classes, axis=axis, ignored=value)
    return Pair(shape, identity, compute_loss, targets, "multiclass", read)


def build_masked(loss, targets, value, task, read):
    def select(output, y):
        return output.view_as(y)[y != value], y[y != value].to(output)

    return Pair(
        (1, *targets.shape[1:]),
        identity,
        lambda *pair: loss(*select(*pair)),
        with_ignored(targets, value),
        task,
        lambda *pair: read(*select(*pair)),
    )


PAIRS = {
    **{
        f"binary {' '.join(case)}": build_binary(*case)
        for case in product(BINARY_LOSSES, BINARY_LAYERS, BINARY_FORMS)
    },
    **{
        f"multiclass {' '.join(case)}": build_multiclass(*case)
        for case in product(CLASS_LOSSES, CLASS_LAYERS, CLASS_FORMS)
    },
    "dice of each image, logits": Pair(
        (1, 24, 24),
        identity,
        lambda o, y: compute_dice_loss(o.sigmoid(), y, (1, 2, 3)),
        draw_classes(2, 1, 24, 24).double(),
        "binary",
        read_binary_logits,
    ),
    "dice of each image, sigmoid": Pair(
        (1, 24, 24),
        torch.sigmoid,
        partial(compute_dice_loss, axes=(1, 2, 3)),
        draw_classes(2, 1, 24, 24).double(),
        "binary",
        read_binary_probabilities,
    ),
    "dice of each image, without the background": Pair(
        (3, 12, 12),
        identity,
        compute_foreground_loss,
        draw_classes(3, 12, 12),
        "multiclass",
        read_classes,
    ),
    "tanh": Pair(
        (1,),
        torch.tanh,
        lambda o, y: F.binary_cross_entropy((o + 1) / 2, y),
        draw_classes(2, 1).double(),
        "binary",
        read_binary_logits,
    ),
    "two sigmoids that sum to about 1": Pair(
        (2,),
        lambda x: (x / 1000).sigmoid(),
        nn.BCELoss(),
        F.one_hot(draw_classes(3))[:, 1:].double(),
        "multilabel",
        lambda o, y: (o, y.long()),
    ),
    "a sigmoid for each class": Pair(
        (3,),
        torch.sigmoid,
        lambda o, y: F.binary_cross_entropy(o, F.one_hot(y, 3).to(o)),
        draw_classes(3),
        "multiclass",
        lambda *pair: pair,
    ),
    "void pixels": build_ignoring((3, 4, 2), 1, 255),
    "padding that is a class": build_ignoring((6, 3), -1, 0),
    "as many tokens as classes": build_ignoring((3, 3), -1, -100),
    "binary masks with void pixels": build_masked(
        F.binary_cross_entropy_with_logits, draw_classes(2, 4, 2), 255, "binary", read_binary_logits
    ),
    "unknown float labels": build_masked(
        F.binary_cross_entropy_with_logits,
        draw_classes(2).double(),
        -1,
        "binary",
        read_binary_logits,
    ),
    "missing numbers": build_masked(F.l1_loss, draw_numbers(), -999, "regression", read_numbers),
    "counts": Pair(
        (),
        identity,
        lambda o, y: F.mse_loss(o, y.to(o)),
        draw_classes(9),
        "regression",
        read_numbers,
    ),
    "fractions": Pair(
        (1,), torch.sigmoid, nn.BCELoss(), draw_numbers(1).sigmoid(), "regression", read_numbers
    ),
}
