"""Configurable classification losses; see `fedlocal.objective.criteria`."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fedlocal.data.target_check import are_valid_class_indices, iterate_target_blocks
from fedlocal.objective.criteria import Criterion
from fedlocal.utils.machine.device import to_float64

# Default ignore_index of torch; no valid target is negative.
TORCH_IGNORE_INDEX = -100


class Classes(Criterion, ABC):
    """Base class of classification losses, which compare class scores with class indices.

    The loss of a batch is the mean over its targets that are not ignored, weighted as in torch if
    there are weights. If all targets are ignored, the loss is 0, whereas torch returns NaN.

    Args:
        ignore_index: Ignored target; None ignores none.
        class_dim: Dimension of the classes in the output: -1 as in the framework's models, 1 as in
            torch; None finds it from the shapes.
    """

    def __init__(self, ignore_index: int | None = None, class_dim: int | None = None) -> None:
        super().__init__()
        self.ignore_index = ignore_index
        if class_dim not in (None, 1, -1):
            raise ValueError(f"class_dim must be 1, -1 or null (None), got {class_dim}")
        self.class_dim = class_dim

    def settings(self) -> dict[str, Any]:
        return {"ignore_index": self.ignore_index, "class_dim": self.class_dim}

    @abstractmethod
    def each(self, output: Tensor, target: Tensor) -> Tensor:
        """Compute each target's loss [n, ...], 0 if it is ignored; `output` is [n, C, ...]."""

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        """Compute the mean over the batch, [].

        Args:
            output: Scores, [batch, C], [batch, ..., C] or [batch, C, ...].
            target: Class indices, int64 [batch] or [batch, ...].

        Raises:
            ValueError: Targets that are not indices, or shapes that do not fit.
        """
        scores, target = self.aligned(output, target)
        return self.mean(self.each(scores, target), target)

    def aligned(self, output: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Return scores [n, C, ...] with the classes in dimension 1, and targets [n, ...].

        If the classes are the last dimension, the output is flattened to one row per target. A
        softmax along any other dimension is slower, and loses precision when there are many
        classes.
        """
        if self.dim(output, target) == 1:
            return output, target
        return output.reshape(-1, output.shape[-1]), target.reshape(-1)

    def mean(self, each: Tensor, target: Tensor) -> Tensor:
        """Return the mean [] of per-target values [n, ...], which are 0 for ignored targets."""
        weights = self.weight_of(target)
        if weights is None:
            return each.sum() / each.numel()
        total = weights.to(each.dtype).sum()
        return each.sum() / torch.where(total > 0, total, 1.0)

    def weight_of(self, target: Tensor) -> Tensor | None:
        """Return each target's weight [n, ...], 0 if it is ignored; None if all weights are 1."""
        return None if self.ignore_index is None else target != self.ignore_index

    def dim(self, output: Tensor, target: Tensor) -> int:
        """Return the dimension of the classes in the output."""
        shape = output.shape
        target_shape = target.shape
        fits = {-1: shape[:-1] == target_shape, 1: (*shape[:1], *shape[2:]) == tuple(target_shape)}
        candidates = [dim for dim in fits if fits[dim] and self.class_dim in (None, dim)]
        if target.is_floating_point() or output.dim() < 2 or not candidates:
            raise self.refusal(
                "needs class indices of the output's shape without its class dimension, got output"
                f" {list(shape)} and target {target.dtype} {list(target_shape)};"
                f" {_suggest_target_fix(output, target)}use"
                " loss=mse or loss=bce for targets that are numbers"
            )
        if len(candidates) > 1 and output.dim() > 2:
            raise self.refusal(
                f"cannot tell which dimension of output {list(shape)} has the classes; set"
                " class_dim=-1 (the last) or class_dim=1"
            )
        return candidates[0]

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Raise ValueError for a model with one output, or a target that is not a class index."""
        classes = output.shape[self.dim(output, targets[: len(output)])]
        if classes < 2:
            raise self.refusal(
                "needs a score for each of two or more classes, but the model has one output; use"
                " loss=bce, which takes one logit"
            )
        if are_valid_class_indices(targets, classes):
            return
        counted = targets[targets != self.ignore_index]
        if len(counted) and not 0 <= int(counted.min()) <= int(counted.max()) < classes:
            low = int(counted.min())
            high = int(counted.max())
            from_one = (low, high) == (1, classes)
            fix = "subtract 1" if from_one else "give the model more outputs, or set ignore_index"
            if low < 0:
                fix = f"remove the targets below 0, or skip them with ignore_index={low}"
            raise self.refusal(
                f"has targets {low} to {high}, and the model's {classes} outputs are for 0 to"
                f" {classes - 1}; {fix}"
            )


class CrossEntropy(Classes):
    """Cross-entropy of logits: `torch.nn.functional.cross_entropy`.

    With class weights the mean is weighted as in torch: the sum is divided by the total weight of
    the batch. A rare class therefore weighs more only within its batch.

    Args:
        class_weights: Weight of each class, [C]; "balanced" is n / (C' n_c) for the n_c training
            labels of class c, where C' classes have labels; None gives every class the weight 1.
        label_smoothing: Fraction of a target that is spread evenly over all classes, in [0, 1).
        ignore_index: Target value that the loss ignores; None ignores no target.
        class_dim: Dimension of the classes in the output, 1 or -1; None infers it from the shapes.

    >>> loss = CrossEntropy(class_weights=[1.0, 3.0])
    >>> loss(torch.tensor([[0.0, 0.0], [9.0, 0.0]]), torch.tensor([1, 0])).round(decimals=3)
    tensor(0.5200)
    """

    weights: Tensor | None

    def __init__(
        self,
        class_weights: Sequence[float] | str | None = None,
        label_smoothing: float = 0.0,
        ignore_index: int | None = None,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(ignore_index, class_dim)
        if not 0 <= label_smoothing < 1:
            raise ValueError(f"label_smoothing must be in [0, 1), got {label_smoothing}")
        self.class_weights = class_weights
        self.label_smoothing = float(label_smoothing)
        self.register_buffer("weights", _parse_class_weights(class_weights))

    def settings(self) -> dict[str, Any]:
        weights = self.class_weights
        return {
            "class_weights": weights if weights is None or isinstance(weights, str) else [*weights],
            "label_smoothing": self.label_smoothing,
        } | super().settings()

    def weight_of(self, target: Tensor) -> Tensor | None:
        counted = super().weight_of(target)
        if self.weights is None:
            return counted
        if counted is None:
            return self.weights[target]
        return torch.where(counted, self.weights[torch.where(counted, target, 0)], 0.0)

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        if self.class_weights == "balanced" and self.weights is None:
            raise self.refusal(
                "has balanced class_weights and no training labels yet; call fit(output, targets)"
            )
        return F.cross_entropy(
            output,
            target,
            None if self.weights is None else self.weights.to(output.dtype),
            ignore_index=TORCH_IGNORE_INDEX if self.ignore_index is None else self.ignore_index,
            reduction="none",
            label_smoothing=self.label_smoothing,
        )

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Check indices and the number of weights; compute balanced weights."""
        super().fit(output, targets)
        classes = output.shape[self.dim(output, targets[: len(output)])]
        if self.class_weights == "balanced":
            counts = torch.zeros(classes, dtype=torch.int64, device=targets.device)
            for block in iterate_target_blocks(targets):
                counted = block[block != self.ignore_index].reshape(-1)
                counts += torch.bincount(counted, minlength=classes)
            self.weights = _compute_balanced_weights(counts).to(output.device, output.dtype)
        if self.weights is not None and len(self.weights) != classes:
            raise self.refusal(
                f"has {len(self.weights)} class_weights, and the model has {classes} outputs; give"
                " one weight per class, or use class_weights=balanced"
            )


class NLL(Classes):
    """Negative log-likelihood of log-probabilities: `torch.nn.functional.nll_loss`."""

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        ignored = TORCH_IGNORE_INDEX if self.ignore_index is None else self.ignore_index
        return F.nll_loss(output, target, ignore_index=ignored, reduction="none")

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Raise ValueError for invalid class indices, or outputs that are not log-probabilities."""
        super().fit(output, targets)
        total = output.logsumexp(self.dim(output, targets[: len(output)])).abs().max()
        if not total < 1e-2:
            raise self.refusal(
                "needs log-probabilities, but the exponentials of the model's outputs do not sum"
                " to 1; end the model with log_softmax, or use loss=cross_entropy for logits"
            )


def _suggest_target_fix(output: Tensor, target: Tensor) -> str:
    """Return error message advice on converting one-hot or float targets to class indices.

    The result is "" if the shapes of `output` and `target` suggest neither case.
    """
    shape = output.shape
    target_shape = target.shape
    if target_shape == shape:
        return "for one-hot rows pass the class index: y.argmax(-1); "
    has_index_shape = target_shape in (shape[:-1], (*shape[:1], *shape[2:]))
    return "for classes pass y.long(); " if has_index_shape and target.is_floating_point() else ""


def _parse_class_weights(class_weights: Sequence[float] | str | None) -> Tensor | None:
    """Validate `class_weights` and return them as a tensor; None for None or "balanced"."""
    if class_weights is None or class_weights == "balanced":
        return None
    if isinstance(class_weights, str):
        raise ValueError(
            f"class_weights must be a list, balanced or null (None), got {class_weights!r}"
        )
    weights = torch.tensor([*class_weights], dtype=torch.float64)
    if not bool(((weights >= 0) & weights.isfinite()).all()) or not bool(weights.any()):
        raise ValueError(
            f"class_weights must be finite, not negative and not all 0, got {list(class_weights)}"
        )
    return weights


def _compute_balanced_weights(counts: Tensor) -> Tensor:
    """Return class weights [C] inversely proportional to the counts; 1 for absent classes."""
    total = int(counts.sum())
    present = int((counts > 0).sum())
    counts = to_float64(counts)
    return torch.where(counts > 0, total / (max(present, 1) * counts), 1.0)
