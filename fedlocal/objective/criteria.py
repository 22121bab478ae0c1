"""Configurable losses: modules that map (output, target) to the mean over the batch.

The values equal those of `torch.nn.functional`. Control flow depends on shapes only, so the losses
work under nested `torch.vmap`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.target_check import are_valid_class_indices, iterate_target_blocks
from fedlocal.objective.network.model import disable_hub_kernels
from fedlocal.utils.checks import check_number
from fedlocal.utils.machine.device import to_float64

# Attribute of a placed loss module that holds its attributes before its first call.
INITIAL_ATTRIBUTES = "_fedlocal_initial"

# Default ignore_index of torch; no valid target is negative.
TORCH_IGNORE_INDEX = -100


class Criterion(nn.Module):
    """Base class of fedlocal's loss modules, which map (output, target) to a batch mean.

    Before training, a run calls `fit` to validate the targets and to compute settings that depend
    on them, such as class weights.
    """

    def __init__(self) -> None:
        # nn.Module.__init__ takes any keywords, so a misspelt one would not be noticed.
        super().__init__()

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Check the targets, and compute settings that depend on all of them.

        Args:
            output: Output of the untrained model on the first b examples, [b, ...].
            targets: All targets, [n, ...].

        Raises:
            ValueError: The targets do not suit this loss.
        """

    def refusal(self, why: str) -> ValueError:
        """Return a one-line ValueError that names this loss and says why it rejects the data."""
        return ValueError(f"loss {type(self).__name__} {why}")

    def extra_repr(self) -> str:
        """Return the settings as text, for messages and fingerprints."""
        return ", ".join(f"{key}={value!r}" for key, value in self.settings().items())

    def settings(self) -> dict[str, Any]:
        """Return the loss's constructor arguments by name, as they were given."""
        return {}


class Elementwise(Criterion, ABC):
    """Base class of losses that average over all elements of an output and a same-shaped target."""

    @abstractmethod
    def each(self, output: Tensor, target: Tensor) -> Tensor:
        """Compute the loss of every element, in the shape of `output`."""

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        """Compute the mean [] over all elements of `output` and `target`, both [batch, ...].

        Raises:
            ValueError: Shapes differ; [n, 1] against [n] would broadcast to a square.
        """
        if output.shape != target.shape:
            raise self.refusal(
                f"needs equal shapes, got output {list(output.shape)} and target"
                f" {list(target.shape)}{suggest_shape_fix(output, target)}"
            )
        return self.each(output, target).mean()

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Raise ValueError for class indices, whose distance from an output means nothing."""
        if not targets.is_floating_point():
            raise self.refusal(
                f"needs numbers as targets, got class indices ({targets.dtype}); use"
                " loss=cross_entropy, or give the targets as floating-point numbers"
            )


class MSE(Elementwise):
    """Squared error, averaged over all elements: `torch.nn.functional.mse_loss`."""

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        return F.mse_loss(output, target, reduction="none")


class MAE(Elementwise):
    """Absolute error, averaged over all elements: `torch.nn.functional.l1_loss`."""

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        return F.l1_loss(output, target, reduction="none")


class Huber(Elementwise):
    """Half the squared error up to `delta`, linear beyond: `torch.nn.functional.huber_loss`.

    Huber. Robust Estimation of a Location Parameter. 1964. https://doi.org/10.1214/aoms/1177703732
    """

    def __init__(self, delta: float = 1.0) -> None:
        super().__init__()
        check_number("delta", delta, above=0)
        self.delta = float(delta)

    def settings(self) -> dict[str, Any]:
        return {"delta": self.delta}

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        return F.huber_loss(output, target, reduction="none", delta=self.delta)


class BinaryCrossEntropy(Elementwise):
    """Logistic loss of logits: `torch.nn.functional.binary_cross_entropy_with_logits`.

    Targets are values in [0, 1] with the shape of the logits; multi-label data have one column per
    label. For logits [n, 1], class indices 0 and 1 of shape [n] are accepted too.

    Args:
        pos_weight: Factor of the loss of positive targets: a number, or one per column; None is 1.
    """

    pos_weight: Tensor | None

    def __init__(self, pos_weight: float | Sequence[float] | None = None) -> None:
        super().__init__()
        weights = None if pos_weight is None else torch.tensor(pos_weight, dtype=torch.float64)
        if weights is not None and not bool(((weights >= 0) & weights.isfinite()).all()):
            raise ValueError(f"pos_weight must be finite and not negative, got {pos_weight}")
        self.given = weights if weights is None else weights.tolist()
        self.register_buffer("pos_weight", weights)

    def settings(self) -> dict[str, Any]:
        return {"pos_weight": self.given}

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        """Compute the mean over all elements, []."""
        if not target.is_floating_point():
            is_column = output.shape == (*target.shape, 1)
            target = (target.unsqueeze(-1) if is_column else target).to(output.dtype)
        return super().forward(output, target)

    def each(self, output: Tensor, target: Tensor) -> Tensor:
        weight = None if self.pos_weight is None else self.pos_weight.to(output.dtype)
        return F.binary_cross_entropy_with_logits(
            output, target, reduction="none", pos_weight=weight
        )

    def fit(self, output: Tensor, targets: Tensor) -> None:
        """Raise ValueError for targets outside [0, 1], or weights for another number of columns."""
        if not 0 <= float(targets.min()) <= float(targets.max()) <= 1:
            raise self.refusal(
                f"needs targets in [0, 1], got {targets.min():g} to {targets.max():g}; use"
                " loss=cross_entropy for several classes, loss=mse for numbers"
            )
        if self.pos_weight is not None and self.pos_weight.numel() not in (1, output.shape[-1]):
            raise self.refusal(
                f"has {self.pos_weight.numel()} pos_weight for {output.shape[-1]} columns; give a"
                " single number, or one number per column"
            )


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
            advice = ""
            if target_shape == shape:
                advice = "for one-hot rows pass the class index: y.argmax(-1); "
            elif any(fits.values()) and target.is_floating_point():
                advice = "for classes pass y.long(); "
            raise self.refusal(
                "needs class indices of the output's shape without its class dimension, got output"
                f" {list(shape)} and target {target.dtype} {list(target_shape)}; {advice}use"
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
            total = int(counts.sum())
            present = int((counts > 0).sum())
            counts = to_float64(counts)
            weights = torch.where(counts > 0, total / (max(present, 1) * counts), 1.0)
            self.weights = weights.to(output.device, output.dtype)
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


def place_loss(loss: Any, like: Tensor) -> Any:
    """Validate a loss, and return it ready for the device and dtype of `like`.

    A loss that is an `nn.Module` is copied and moved. Any other callable is returned unchanged.

    Raises:
        ValueError: The loss is a class, is not callable, or has trainable parameters.
    """
    if isinstance(loss, type):
        raise ValueError(
            f"loss is the class {loss.__name__}, which has not been instantiated; write"
            f" {loss.__name__}(...)"
        )
    if not callable(loss):
        raise ValueError(
            f"loss must be a function (output, target) -> mean over the batch, got {loss!r}; for"
            " example fedlocal.MSE()"
        )
    if isinstance(loss, nn.Module) and any(p.requires_grad for p in loss.parameters()):
        raise ValueError(
            f"the loss {type(loss).__name__} has parameters, which a run would not train; make them"
            " buffers, or parts of the model"
        )
    if not isinstance(loss, nn.Module):
        return loss
    placed = disable_hub_kernels(deepcopy(loss)).to(like.device, like.dtype)
    # A loss may keep values of its last batch, which must not enter the run's digest.
    for module in (one for one in placed.modules() if not isinstance(one, Criterion)):
        vars(module)[INITIAL_ATTRIBUTES] = dict(vars(module))
    return placed


def unwrap_partial(loss: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return the function inside of a `functools.partial`, or the loss itself."""
    return getattr(loss, "func", loss)


def get_ignore_index(loss: Callable[..., Tensor]) -> int | None:
    """Return the target that a loss leaves out: its `ignore_index`, or None."""
    bound = getattr(loss, "keywords", {})
    value = bound.get("ignore_index", getattr(loss, "ignore_index", None))
    return value if isinstance(value, int) else None


def suggest_shape_fix(output: Tensor, target: Tensor) -> str:
    """Return advice on how to make the shapes of output and target equal."""
    if output.shape == (*target.shape, 1):
        return "; give the target a last dimension of 1: y.unsqueeze(-1)"
    if target.shape == (*output.shape, 1):
        return "; give both the same shape: output.unsqueeze(-1) or y.squeeze(-1)"
    if output.shape == (len(target), 1, *target.shape[1:]):
        return "; give the masks a channel: y.unsqueeze(1)"
    return "; the model must give one number for each element of the target"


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
