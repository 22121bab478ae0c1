"""Blockwise evaluation of elementwise functions of long vectors on a CPU.

A formula of ten operations on a long vector writes ten long vectors to newly allocated memory,
whose page faults cost more than a copy. On blocks that fit a core's cache the same operations give
the same bits, and only the result is a long vector.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from fedlocal.utils.threads import run_in_threads

# In scalars. For blocks this small torch starts no threads, which would synchronize per operation.
BLOCK_SIZE = 1 << 15
LONG_VECTOR_SIZE = 1 << 17


def is_long_cpu_vector(v: Tensor) -> bool:
    """Return whether v [P] is on a CPU and exceeds the cache of a core."""
    return v.device.type == "cpu" and v.shape[0] > LONG_VECTOR_SIZE


def apply_in_blocks(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
    """Return `function(*tensors)`, computed in cache-sized blocks for long vectors on a CPU.

    `function` must be elementwise. The first tensor must be a vector [P]; the others are vectors
    [P] or scalars [1].

    >>> apply_in_blocks(torch.mul, torch.tensor([1.0, 2.0]), torch.tensor([3.0]))
    tensor([3., 6.])
    """
    return (
        _BlockwiseFunction.apply(function, *tensors)
        if is_long_cpu_vector(tensors[0])
        else function(*tensors)
    )  # type: ignore[return-value]


class _BlockwiseFunction(torch.autograd.Function):
    """Evaluates an elementwise function of long vectors in cache-sized blocks, also under vmap.

    It is an `autograd.Function` only to define a vmap rule, and has no gradient.
    """

    @staticmethod
    def forward(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:  # type: ignore[override]
        batch_shape = torch.broadcast_shapes(*(t.shape[:-1] for t in tensors))
        rows = [t.expand(*batch_shape, -1).reshape(-1, t.shape[-1]) for t in tensors]
        probe = function(*(t[0, :1] for t in rows))
        out = probe.new_empty(rows[0].shape)
        jobs = [job for parts in zip(out, *rows, strict=True) for job in _split_into_blocks(*parts)]
        run_in_threads(lambda job: job[0].copy_(function(*job[1:])), jobs, out.numel())  # type: ignore[arg-type]
        return out.reshape(*batch_shape, -1)

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        """Do nothing: there is no gradient."""

    @staticmethod
    def vmap(info: Any, in_dims: Any, function: Callable[..., Tensor], *tensors: Tensor):  # type: ignore[override]
        pairs = zip(tensors, in_dims[1:], strict=True)
        rows = [t.unsqueeze(0) if d is None else t.movedim(d, 0) for t, d in pairs]
        return _BlockwiseFunction.apply(function, *rows), 0


def _split_into_blocks(*tensors: Tensor) -> list[tuple[Tensor, ...]]:
    """Return one tuple per block of `BLOCK_SIZE` entries, with that block of each vector.

    A tensor of length 1 is a scalar operand, and appears whole in every tuple.
    """
    count = -(-tensors[0].shape[0] // BLOCK_SIZE)
    parts = ([t] * count if t.shape[0] == 1 else t.split(BLOCK_SIZE) for t in tensors)
    return list(zip(*parts, strict=True))
