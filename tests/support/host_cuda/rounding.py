"""A model of CUDA's rounding: TF32, products in half precision, and sums in varying order."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.backends import cuda, cudnn

from tests.support.host_cuda.tensors import list_tensors, map_tensors

# The positions of the factors among the arguments of each product.
FACTORS = {
    **dict.fromkeys(("mm", "bmm", "convolution"), (0, 1)),
    **dict.fromkeys(("addmm", "baddbmm"), (1, 2)),
    "convolution_backward": (0, 1, 2),
}
VARYING_SUMS = re.compile(
    "index_add|scatter_add|.*(efficient_attention|upsample.*|adaptive_avg.*)_backward"
)
noise_generator = torch.Generator().manual_seed(0)
_sum_error = 0.0


@contextmanager
def perturb_sums(relative_error: float) -> Iterator[None]:
    """Add noise to the sums that CUDA computes in varying order."""
    global _sum_error
    noise_generator.manual_seed(0)
    _sum_error = relative_error
    try:
        yield
    finally:
        _sum_error = 0.0


def widen_half(tensor: Tensor) -> Tensor:
    """Return a tensor in the dtype in which CUDA accumulates it."""
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def add_rounding(function: Callable, name: str) -> Callable:
    """Return a kernel that rounds according to the current flags, even in a later replay."""
    is_nondeterministic = name == "convolution_backward" and not cudnn.deterministic
    if _sum_error and (is_nondeterministic or VARYING_SUMS.match(name)):
        function = partial(_compute_with_noise, function, _sum_error)
    if name in FACTORS:
        flags = cudnn.conv if name.startswith("convolution") else cuda.matmul
        tf32_positions = FACTORS[name] if flags.fp32_precision == "tf32" else ()
        function = partial(_compute_product, function, tf32_positions)
    return function


def _compute_with_noise(function: Callable, error: float, *args: Any, **kwargs: Any) -> Any:
    result = function(*args, **kwargs)
    for tensor in filter(torch.is_floating_point, list_tensors(result)):
        noise = torch.empty(tensor.shape).uniform_(-error, error, generator=noise_generator)
        tensor.add_(noise * (tensor + tensor.sign() * tensor.abs().mean()))
    return result


def _compute_product(function: Callable, tf32_positions: tuple, *args: Any, **kwargs: Any) -> Any:
    dtypes = {tensor.dtype for tensor in list_tensors(args)}
    # Mixed dtypes reach the CPU's kernel, which refuses them as CUDA does.
    if dtypes in ({torch.float16}, {torch.bfloat16}) and "out" not in kwargs:
        result = function(*map_tensors(widen_half, args), **kwargs)
        return map_tensors(lambda tensor: tensor.to(args[0].dtype), result)
    rounded = [_round_to_tf32(x) if index in tf32_positions else x for index, x in enumerate(args)]
    return function(*rounded, **kwargs)


def _round_to_tf32(tensor: Tensor) -> Tensor:
    """Round away the last 13 bits of a float32 mantissa."""
    if tensor.dtype != torch.float32:
        return tensor
    return ((tensor.view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)
