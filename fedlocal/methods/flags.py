"""Compare and check many tensors with a single synchronization between GPU and host."""

from cmath import isfinite
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

# A boolean result. On a GPU it is a scalar tensor that the host has not read yet.
Flag = bool | Tensor


def convert_to_python_bools(flags: Iterable[Flag]) -> list[bool]:
    """Convert booleans and scalar bool tensors to Python bools, in one transfer to the host."""
    flags = [*flags]
    unread = [flag for flag in flags if isinstance(flag, Tensor)]
    values = iter(torch.stack([t.to(unread[0].device) for t in unread]).tolist() if unread else ())
    return [next(values) if isinstance(flag, Tensor) else flag for flag in flags]


def have_equal_elements(a: Tensor, b: Tensor) -> Flag:
    """Return whether two dense tensors on the same device have equal shapes and elements.

    On a GPU the result may be a scalar bool tensor, which avoids synchronizing with the host.
    """
    if a.is_cpu:
        return a.equal(b)
    return a.shape == b.shape and (a == b).all()


def is_identical_tensor(value: Any, tensor: Tensor | None) -> Flag:
    """Return whether `value` is a tensor with the same device, dtype and elements as `tensor`.

    On a GPU the result may be a scalar bool tensor, which avoids synchronizing with the host.
    """
    if tensor is None or not isinstance(value, Tensor) or value.layout != tensor.layout:
        return False
    if value.layout != torch.strided:
        a = value.to_sparse_coo().coalesce()
        b = tensor.to_sparse_coo().coalesce()
        return is_identical_tensor(a.indices(), b.indices()) & is_identical_tensor(
            a.values(), b.values()
        )
    is_alike = (value.device, value.dtype) == (tensor.device, tensor.dtype)
    return is_alike and have_equal_elements(value, tensor)


def compute_finite_flag(tensor: Tensor) -> Flag:
    """Return whether all elements are finite; on a GPU as a tensor, without synchronizing."""
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return True
    tensor = tensor.float() if tensor.itemsize == 1 else tensor
    # A finite sum settles the question in one pass, but a sum of finite values may overflow.
    if tensor.is_cpu:
        return isfinite(tensor.sum().item()) or bool(tensor.isfinite().all())
    return tensor.isfinite().all()
