"""Find the results of operations on tensors without values, faster than torch does.

Torch computes the layouts of normalizations in Python, which takes milliseconds each.
"""

from typing import Any

import torch
from torch import Tensor, is_tensor
from torch.fx.node import map_aggregate

aten = torch.ops.aten

# Each returns a tuple of new tensors, or None in their place.
_NORMALIZATIONS = {
    getattr(aten, f"native_{kind}_norm{end}").default
    for kind in ("batch", "group", "layer")
    for end in ("", "_backward")
}


class ShapeInference:
    """Infers the shapes and strides of results by running operations on fake (data-free) tensors.

    Results of batch, group and layer norms are cached, because torch infers them slowly.
    """

    def __init__(self) -> None:
        self._cache: dict[str, tuple[Tensor | None, ...]] = {}

    def infer(self, operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the result of an operation on fake tensors, which has a layout but no values."""
        if operation not in _NORMALIZATIONS:
            return operation(*args, **kwargs)
        key = repr((operation, map_aggregate((args, kwargs), _describe_layout)))
        if key not in self._cache:
            self._cache[key] = operation(*args, **kwargs)
        return tuple(
            one if one is None else one.new_empty_strided(one.shape, one.stride())
            for one in self._cache[key]
        )


def _describe_layout(value: Any) -> Any:
    """Return a tensor's shape, strides, dtype and device; return other values unchanged."""
    return (value.shape, value.stride(), value.dtype, value.device) if is_tensor(value) else value


def empty_like(tensor: Tensor) -> Tensor:
    """Return an uninitialized tensor with the same shape, strides, dtype and device."""
    return torch.empty_strided(
        tensor.shape, tensor.stride(), dtype=tensor.dtype, device=tensor.device
    )
