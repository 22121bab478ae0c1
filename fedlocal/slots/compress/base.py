"""Base class of compressors, the layout of their messages, and their evaluation in blocks.

A formula of ten operations on a long vector writes ten long vectors to newly allocated memory,
whose page faults cost more than a copy. On blocks that fit a core's cache the same operations give
the same bits, and only the result is a long vector.
"""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.component import Component, is_shipped_with_fedlocal
from fedlocal.utils.machine.threads import run_in_threads
from fedlocal.vectors.trees import Tree, map_rows

# In scalars. For blocks this small torch starts no threads, which would synchronize per operation.
BLOCK_SIZE = 1 << 15
LONG_VECTOR_SIZE = 1 << 17


class Field(NamedTuple):
    """The wire format of one tensor in a message.

    Attributes:
        length: Number of values.
        bits: Bit width of unsigned integers, which are packed without gaps; 0 means floating-point
            values in the run's dtype.
        limit: Exclusive upper bound of the integers, for example the number of coordinates; 0 means
            no bound. A receiver rejects a message that reaches the bound.
    """

    length: int
    bits: int = 0
    limit: int = 0


class OptionalField(NamedTuple):
    """A part of a message, or of its layout, that is sent only if its flag is 1.

    Attributes:
        flag: In a message, a tensor [1] that is 0 or 1. In a layout, `Field(1, bits=1)`.
        body: The optional part. In a message with flag 0 it holds zeros, which are not read.
    """

    flag: Tree
    body: Tree


@dataclass(frozen=True)
class Compressor(Component):
    """Base class of compressors, which encode a vector [P] as a message and decode it.

    A compressor can be used on the uplink or the downlink. The argument `noise` [n] holds uniform
    random numbers in [0, 1) that sender and receiver both derive from (seed, purpose, client,
    round); `noise_size` returns n.
    """

    def __init_subclass__(cls) -> None:
        """Make a user's own `decode` take precedence over an inherited `decode_rows`."""
        super().__init_subclass__()
        lacks_rows = "decode" in vars(cls) and "decode_rows" not in vars(cls)
        if lacks_rows and not is_shipped_with_fedlocal(cls):
            cls.decode_rows = Compressor.decode_rows

    @property
    def lossless(self) -> bool:
        """Whether decode(encode(v)) is always v."""
        return False

    def init(self, x: Tensor) -> Tree:
        """Return the state before the first message; x [P] gives shape and dtype."""
        return ()

    def observe(self, state: Tree, steps: Tensor, step_sum: Tensor) -> Tree:
        """Return the state after a round's local steps, given their count and learning-rate sum.

        Both `steps` and `step_sum` are scalar tensors.
        """
        return state

    def noise_size(self, size: int) -> int:
        """Return how many uniform random numbers are needed for a vector of `size` scalars."""
        return 0

    def variance(self, size: int) -> float:
        """Return omega with E|C(v) - v|^2 <= omega |v|^2 if unbiased; 0 if biased or exact."""
        return 0.0

    @abstractmethod
    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        """Return the message for v [P], a tree of 1-D tensors, and the next state."""

    @abstractmethod
    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        """Return the vector [size] that the receiver decodes from the message."""

    def decode_rows(self, messages: Tree, noise: Tensor, size: int) -> Tensor:
        """Decode S messages at once: every input tensor has S rows, and the result is [S, size]."""
        return map_rows(partial(self.decode, size=size))(messages, noise)

    @abstractmethod
    def layout(self, size: int) -> Tree:
        """Return a `Field` for each tensor of the message, as a tree of the same structure."""


class Dense(NamedTuple):
    """An uncompressed message.

    Attributes:
        values: The vector, [P].
    """

    values: Tensor


@dataclass(frozen=True)
class Identity(Compressor, Elementwise):
    """No compression."""

    @property
    def lossless(self) -> bool:
        """True."""
        return True

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Dense, Tree]:
        return Dense(v), state

    def decode(self, message: Dense, noise: Tensor, size: int) -> Tensor:
        return message.values

    def decode_rows(self, messages: Dense, noise: Tensor, size: int) -> Tensor:
        return messages.values

    def layout(self, size: int) -> Dense:
        return Dense(Field(size))  # type: ignore[arg-type]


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
    if not is_long_cpu_vector(tensors[0]):
        return function(*tensors)
    return _BlockwiseFunction.apply(function, *tensors)  # type: ignore[return-value]


class _BlockwiseFunction(torch.autograd.Function):
    """Evaluates an elementwise function of long vectors in cache-sized blocks, also under vmap.

    It is an `autograd.Function` only to define a vmap rule, and has no gradient.
    """

    @staticmethod
    def forward(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:  # type: ignore[override]
        batch_shape = cast(torch.Size, torch.broadcast_shapes(*(t.shape[:-1] for t in tensors)))  # pyright: ignore[reportUnknownMemberType]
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
    parts = ([t] * count if t.shape[0] == 1 else torch.split(t, BLOCK_SIZE) for t in tensors)
    return list(zip(*parts, strict=True))
