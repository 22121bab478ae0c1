"""Find the results of operations on tensors without values, faster than torch does.

Torch computes the layouts of views and normalizations in Python, which takes milliseconds each.
"""

from math import prod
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
    """Calls the operations of one recording."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Tensor | None, ...]] = {}

    def infer(self, operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the result of an operation."""
        if operation is aten.view.default and _splits_vector(*args):
            vector, shape = args
            strides = [prod(shape[axis + 1 :]) for axis in range(len(shape))]
            return aten.as_strided.default(vector, shape, strides)
        if operation not in _NORMALIZATIONS:
            return operation(*args, **kwargs)
        key = repr((operation, map_aggregate((args, kwargs), _describe_layout)))
        if key not in self._known:
            self._known[key] = operation(*args, **kwargs)
        return tuple(one if one is None else empty_like(one) for one in self._known[key])


def _splits_vector(tensor: Tensor, shape: list[int]) -> bool:
    """Return whether a view gives a contiguous vector an explicit shape of the same size."""
    return tensor.stride() == (1,) and min(shape, default=1) > 0 and prod(shape) == len(tensor)


def _describe_layout(value: Any) -> Any:
    return (value.shape, value.stride(), value.dtype, value.device) if is_tensor(value) else value


def empty_like(tensor: Tensor) -> Tensor:
    """Return a new tensor of the same layout, whose values are not defined."""
    return torch.empty_strided(
        tensor.shape, tensor.stride(), dtype=tensor.dtype, device=tensor.device
    )
