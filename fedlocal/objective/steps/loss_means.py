"""Find the numbers of targets by which a loss divides, even if a model computes it itself."""

from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from fedlocal.utils.errors import HookError
from fedlocal.utils.signatures import read_signature

_DIVISIONS = ("div", "div_", "divide", "true_divide", "__truediv__", "__itruediv__")
# Functions that keep a divisor from being 0, and conversions of their results.
_GUARDS = ("clamp", "clamp_min", "clip", "max", "maximum", "where", "float", "to")


class MeanTerm(NamedTuple):
    """One averaged term of a loss, with the number by which its sum was divided.

    Gradient accumulation weights each micro-batch by this divisor.

    Attributes:
        value: The mean, a scalar tensor.
        divisor: The total weight of the targets that it averages.
    """

    value: Tensor
    divisor: float


class LossDivisorTracker(TorchFunctionMode):
    """Torch function mode that records which means make up a loss, and what each divides by.

    Gradient accumulation needs these divisors, such as the number of non-padding tokens, to weight
    micro-batches. A later division of a mean is included in its divisor.

    >>> import torch
    >>> logits = torch.zeros(3, 2, requires_grad=True)
    >>> with LossDivisorTracker() as tracker:
    ...     loss = F.cross_entropy(logits, torch.tensor([0, -100, 1])) / 5 + logits.mean()
    >>> [mean.divisor for mean in tracker.get_means(loss)]
    [10.0, 6.0]
    """

    def __init__(self) -> None:
        super().__init__()
        self._means = WeakIdKeyDictionary()
        self._sums = WeakIdKeyDictionary()
        self._guarded_zeros = WeakIdKeyDictionary()

    def get_means(self, loss: Tensor) -> list[MeanTerm]:
        """Return the means on which a loss depends."""
        return self._means.get(loss) or []

    def get_sums(self, loss: Tensor) -> list[Tensor]:
        """Return the sums that enter a loss without a division."""
        return self._sums.get(loss) or []

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.dim() <= 1:
            self._record_call(func, args, kwargs or {}, result)
        return result

    def _record_call(self, func: Any, args: Any, kwargs: dict[str, Any], result: Tensor) -> None:
        """Record which means, sums and clamped zeros the result of a torch call derives from."""
        groups = (one if isinstance(one, list | tuple) else [one] for one in args)
        tensors = [one for group in groups for one in group if isinstance(one, Tensor)]
        name = getattr(func, "__name__", "")
        if result.requires_grad and name not in (*_DIVISIONS, "mean"):
            self._sums[result] = [total for one in tensors for total in self.get_sums(one)]
            is_sum = name == "sum" or kwargs.get("reduction") == "sum"
            if is_sum and result.dim() == 0 and not any(map(self.get_means, tensors)):
                self._sums[result] = [result.detach().clone()]
        else:
            self._sums.pop(result, None)
        if not result.requires_grad:
            is_guard = result.dim() == 0 and name in _GUARDS
            if is_guard and any(map(self._is_zero, tensors[func.__name__ == "where" :])):
                self._guarded_zeros[result] = True
        elif earlier := {id(mean): mean for one in tensors for mean in self.get_means(one)}:
            means = [*earlier.values()]
            if result.dim() == 0 and name in _DIVISIONS and len(args) > 1:
                factor = float(self._find_divisor(func, args, kwargs))
                means = [MeanTerm(mean.value, mean.divisor * factor) for mean in means]
            self._means[result] = means
        elif result.dim() == 0 and tensors:
            if (divisor := self._find_divisor(func, args, kwargs)) is not None:
                self._means[result] = [MeanTerm(result.detach().clone(), float(divisor))]

    def _is_zero(self, tensor: Tensor) -> bool:
        """Return whether a tensor is a scalar 0, or was 0 before a guard such as `clamp`."""
        return tensor in self._guarded_zeros or (tensor.dim() == 0 and not tensor)

    def _find_divisor(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Return the divisor of a call that gives a scalar; None if the call takes no mean."""
        name = getattr(func, "__name__", "")
        reduction = kwargs.get("reduction")
        if name in _DIVISIONS and len(args) > 1:
            if not isinstance(args[1], Tensor):
                return args[1]
            return 0 if args[1] in self._guarded_zeros else args[1].detach()
        if func in (F.cross_entropy, F.nll_loss) and reduction == "mean":
            return _sum_target_weights(read_signature(func).bind(*args, **kwargs).arguments)
        if name == "nanmean":
            return (~args[0].isnan()).sum()
        if func is F.ctc_loss and reduction == "mean":
            return args[0].shape[1]
        if reduction == "batchmean":
            return len(args[0])
        is_mean = reduction == "mean" or (name == "mean" and args[0].dim())
        return args[0].numel() if is_mean else None


def _sum_target_weights(arguments: dict[str, Any]) -> Any:
    """Return the number by which `F.cross_entropy` or `F.nll_loss` divides to take its mean.

    This is the number of non-ignored targets, or the sum of their class weights. `arguments` holds
    the arguments of the call by name.

    Raises:
        HookError: Label smoothing is used, and a target's class has the weight 0.
    """
    targets = arguments["target"]
    if targets.is_floating_point():
        return targets.numel() // targets.shape[min(1, targets.dim() - 1)]
    kept = targets[targets != arguments["ignore_index"]]
    if arguments["weight"] is None:
        return len(kept)
    weights = arguments["weight"][kept]
    if arguments.get("label_smoothing") and not weights.all():
        raise HookError(
            "accumulate cannot weight micro-batches: label_smoothing gives a loss to targets whose"
            " class has the weight 0; remove accumulate, or ignore these targets"
        )
    return weights.sum()
