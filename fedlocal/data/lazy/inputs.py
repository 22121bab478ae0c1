"""A tensor of inputs that holds no values, and reads the examples that an operation needs.

`StreamedInputs` stands where loaded data have their inputs, so partitions, splits and evaluations
need no second code path. As a tensor it shows each example under one fixed draw of its transforms:

- `select_rows`, `split`, `torch.cat` and `to` return streamed inputs again;
- an index or a slice reads these examples into an ordinary tensor;
- any other operation reads all examples, if they fit into memory.

Local steps call `read_batch`, which draws the transforms anew, also under vmap and in a trace.
"""

import hashlib
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import count
from math import prod
from typing import Any, Self
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor
from torch.fx.node import map_aggregate

from fedlocal.data.lazy.examples import BatchRequest
from fedlocal.data.lazy.stream import ExampleStream
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.torch_private import (
    TO_COPY,
    TensorWithoutMemory,
    is_mutating_operation,
    run_decomposition,
)

aten = torch.ops.aten
# Bytes from which a read is compared with the free memory.
_LARGE_READ_BYTES = 1 << 28


class StreamedInputs(TensorWithoutMemory):
    """A tensor of inputs [n, ...] that stores no values and reads examples when they are needed.

    It stands in for the inputs of datasets that stay on disk. Indexing reads the selected examples
    into an ordinary tensor.

    Attributes:
        stream: The reader of the underlying datasets.
        rows: Index in the stream of each row's example, [n].
    """

    stream: ExampleStream
    rows: IntArray

    @staticmethod
    def from_stream(stream: ExampleStream) -> StreamedInputs:
        """Return a lazy CPU tensor of the inputs of all examples in a stream."""
        return StreamedInputs.create(stream, np.arange(len(stream.targets)), stream.first_example.x)

    @classmethod
    def create(
        cls, stream: Any, rows: IntArray, like: Tensor, dtype: Any = None, device: Any = None
    ) -> Self:
        """Create a view of a stream's rows, with the example shape of `like`, [m, ...]."""
        layout = torch.empty(len(rows), *like.shape[1:], dtype=dtype or like.dtype, device="meta")
        view = cls.from_layout(layout, torch.empty(0, device=device or like.device).device)
        view.stream = stream
        view.rows = rows
        return view

    def select_rows(self, rows: Any) -> StreamedInputs:
        """Return a lazy view of the given rows, without reading them."""
        return self.create(self.stream, self.rows[rows], self)

    def iterate_batches(
        self, requests: Sequence[BatchRequest]
    ) -> Iterator[tuple[Tensor, Tensor | None]]:
        """Yield (inputs, targets) of each request; targets are None if the stream `has_labels`."""
        for batch in self.stream.iterate([*map(self.to_stream_request, requests)]):
            yield batch.x.to(self.device, self.dtype), None if self.stream.has_labels else batch.y

    def prefetch_batches(self, clients: Sequence[Sequence[BatchRequest]]) -> None:
        """Queue each client's upcoming batches for prefetching, replacing the earlier queues."""
        self.stream.prefetch_batches(
            [[*map(self.to_stream_request, requests)] for requests in clients]
        )

    def read_batch(
        self, rows: Tensor, draws: Tensor | None, targets: Tensor | None = None
    ) -> Tensor:
        """Read the inputs of a batch, [B, ...].

        Args:
            rows: Indices of the examples, [B].
            draws: One more than the seed of each example's transforms, [B]; zeros at the end mark
                padding. None takes the fixed transforms.
            targets: If given, the batch's targets are returned, in the shape and dtype of these.
                Transforms may change them too, as a flip changes a mask.
        """
        like = self if targets is None else targets
        reads_targets = targets is not None
        return READ_EXAMPLES(
            self._handle, rows, draws, reads_targets, [*like.shape[1:]], like.dtype
        )

    @property
    def fingerprint(self) -> str:
        """A digest that identifies the values without reading them."""
        rows = hashlib.sha256(self.rows.astype("<i8").data).hexdigest()
        return f"{self.dtype}{tuple(self.shape)} {self.stream.digest} {rows}"

    def read(self, rows: Any = slice(None), device: torch.device | None = None) -> Tensor:
        """Read the rows at a NumPy index into an ordinary tensor, with fixed transform seeds.

        Raises:
            FileRefused: They do not fit into memory.
        """
        chosen = np.asarray(self.rows[rows])
        values = self._allocate_examples(
            chosen.size, self.shape[1:], self.dtype, device or self.device
        )
        for place, batch in self.stream.iterate_blocks(chosen.reshape(-1)):
            values[place] = batch.x
        return values.view(*chosen.shape, *self.shape[1:])

    @cached_property
    def _handle(self) -> int:
        """The integer by which a traced `READ_EXAMPLES` call looks up this tensor."""
        number = next(_HANDLE_COUNTER)
        _INPUTS_BY_HANDLE[number] = self
        return number

    def to_stream_request(self, request: BatchRequest) -> BatchRequest:
        """Map a request's rows from this tensor's indices to the stream's indices."""
        return request._replace(rows=self.rows[request.rows])

    def _read_step_into(
        self, rows: IntArray, draws: IntArray, targets: bool, values: Tensor
    ) -> None:
        """Read one step's batches of G clients into `values` [G, B, ...].

        `rows` and `draws` are [G, B]; see `read_batch`. `targets` selects targets over inputs.
        """
        counts = np.count_nonzero(draws, axis=1)
        active_clients = np.flatnonzero(counts).tolist()
        requests = [
            BatchRequest(self.rows[rows[g, : counts[g]]], draws[g, : counts[g]] - 1)
            for g in active_clients
        ]
        batches = dict(
            zip(active_clients, self.stream.read_step(requests, not targets), strict=True)
        )
        for client, (client_values, size) in enumerate(zip(values, counts, strict=True)):
            for part, batch in (
                (client_values[:size], batches.get(client)),
                (client_values[size:], self.stream.first_example),
            ):
                if batch is not None and len(part):
                    part.copy_((batch.y if targets else batch.x).reshape(-1, *part.shape[1:]))

    def _allocate_examples(
        self, count: int, shape: Sequence[int], dtype: torch.dtype, device: torch.device
    ) -> Tensor:
        """Allocate [count, *shape]; refuse a large CPU tensor above half of the free memory."""
        needed = count * prod(shape) * dtype.itemsize
        if (
            device.type == "cpu"
            and needed > _LARGE_READ_BYTES
            and needed > (free := read_available_memory()) / 2
        ):
            raise FileRefused(
                f"{self.stream.name}: {count:,} streamed examples are needed at once and take"
                f" {needed / 1e9:.3g} GB, more than half of the {free / 1e9:.3g} GB that are free;"
                " lower batch_size or evaluate.batch_size, or see the limits in"
                " docs/reference/batch-rules.md"
            )
        return torch.empty(count, *shape, dtype=dtype, device=device)

    def __getitem__(self, index: Any) -> Tensor:
        if isinstance(index, tuple) or index is None:
            return self.read()[index]
        return self.read(index.numpy(force=True) if isinstance(index, Tensor) else index)

    @classmethod
    def __torch_dispatch__(  # pyright: ignore[reportIncompatibleMethodOverride]
        cls, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if (result := run_decomposition(func, args, kwargs)) is not NotImplemented:
            return result
        if (result := _try_op_without_loading(func, args, kwargs)) is not NotImplemented:
            return result
        if is_mutating_operation(func) and isinstance(args[0], cls):
            raise ValueError("streamed inputs cannot be changed in place; change a .clone()")
        args, kwargs = map_aggregate((args, kwargs), materialize_if_streamed)
        return func(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self

    def __reduce_ex__(self, protocol: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.read().__reduce_ex__(protocol)

    def __repr__(self, *, tensor_contents: Any = None) -> str:
        return f"StreamedInputs(size={tuple(self.shape)}, device='{self.device}')"


def materialize_if_streamed(value: Any) -> Any:
    """Read a lazy `StreamedInputs` tensor fully into memory; return any other value unchanged."""
    return value.read() if isinstance(value, StreamedInputs) else value


def _try_op_without_loading(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Apply the ATen operator `func` to `StreamedInputs` without reading any example, if possible.

    Concatenating or splitting along the first dimension, detaching, and device or float casts give
    lazy tensors again; `equal` compares fingerprints. Any other call returns `NotImplemented`, so
    that `__torch_dispatch__` loads the examples instead.
    """
    first, *others = args
    if func is aten.cat.default and not any(others):
        kinds = {(id(getattr(one, "stream", None)), one.dtype, one.device) for one in first}
        if len(kinds) == 1:
            rows = np.concatenate([one.rows for one in first])
            return first[0].create(first[0].stream, rows, first[0])
    if not isinstance(first, StreamedInputs):
        return NotImplemented
    if func in (aten.detach.default, aten.alias.default, TO_COPY):
        dtype = kwargs.get("dtype") or first.dtype
        device = kwargs.get("device") or first.device
        if dtype == first.dtype or (dtype.is_floating_point and first.is_floating_point()):
            return first.create(first.stream, first.rows, first, dtype, device)
    if func is aten.split.Tensor and not any(others[1:]):
        starts = range(0, len(first), others[0])
        return [first.select_rows(slice(start, start + others[0])) for start in starts]
    if func is aten.equal.default and isinstance(others[0], StreamedInputs):
        return first.fingerprint == others[0].fingerprint
    return NotImplemented


_HANDLE_COUNTER = count()
_INPUTS_BY_HANDLE: WeakValueDictionary[int, StreamedInputs] = WeakValueDictionary()


def _read_examples(
    handle: int, rows: Tensor, draws: Tensor | None, targets: bool, shape: list[int], dtype: Any
) -> Tensor:
    """Read the inputs or targets of a streamed batch, as the operator `fedlocal::read_examples`.

    Being a custom torch operator, the read can occur in a vmapped or traced training step.

    Args:
        handle: The integer under which the `StreamedInputs` tensor is registered.
        rows: Example indices, [B], or [clients, B] under vmap.
        draws: Each example's transform seed plus one, shaped like `rows`; 0 marks padding. None
            reads the inputs with their default seeds.
        targets: Whether to return the targets instead of the inputs.
        shape: The shape of one example in the result.
        dtype: The dtype of the result.
    """
    inputs = _INPUTS_BY_HANDLE[handle]
    ids = rows.numpy(force=True)
    if draws is None:
        return inputs.read(ids, rows.device)
    ids, seeds = (one.reshape(-1, ids.shape[-1]) for one in (ids, draws.numpy(force=True)))
    if len(ids) == 1 and not targets and seeds.all():
        taken = inputs.stream.take_inputs(BatchRequest(inputs.rows[ids[0]], seeds[0] - 1))
        return taken.to(rows.device, dtype).contiguous().view(*rows.shape, *shape)
    values = inputs._allocate_examples(ids.size, shape, dtype, rows.device)
    inputs._read_step_into(ids, seeds, targets, values.view(*ids.shape, *shape))
    return values.view(*rows.shape, *shape)


def _read_examples_fake(
    handle: int, rows: Tensor, draws: Tensor | None, targets: bool, shape: list[int], dtype: Any
) -> Tensor:
    """Return an uninitialized tensor [*rows.shape, *shape] in place of a streamed batch.

    This is the fake (shape-only) kernel that torch calls when it traces the custom operator
    `fedlocal::read_examples`. It reads no data, and ignores `handle`, `draws` and `targets`.
    """
    return rows.new_empty((*rows.shape, *shape), dtype=dtype)


def _read_examples_vmap(
    info: Any,
    dims: Sequence[Any],
    handle: int,
    rows: Tensor,
    draws: Tensor | None,
    *output_spec: Any,
) -> tuple[Tensor, int]:
    """Read several clients' batches at once; the vmap rule of `fedlocal::read_examples`.

    Args:
        info: vmap's call information, whose `batch_size` is the number of clients.
        dims: The mapped dimension of each operator argument, or None if it is not mapped.
        handle: The integer under which the `StreamedInputs` tensor is registered.
        rows: The example indices of each client's batch.
        draws: Each example's transform seed plus one, or None for the default seeds.
        output_spec: The operator's remaining arguments: targets flag, example shape and dtype.

    Returns:
        The stacked batches, and their client dimension, which is 0.
    """

    def move_batch_dim_first(values: Tensor, dim: int | None) -> Tensor:
        if dim is None:
            return values.expand(info.batch_size, *values.shape)
        return values.movedim(dim, 0)

    batched_rows = move_batch_dim_first(rows, dims[1])
    batched_draws = None if draws is None else move_batch_dim_first(draws, dims[2])
    return READ_EXAMPLES(handle, batched_rows, batched_draws, *output_spec), 0


# The read is a custom operator, so it is opaque to torch's compiler.
_LIBRARY = torch.library.Library("fedlocal", "FRAGMENT")
_LIBRARY.define(
    "read_examples(int handle, Tensor rows, Tensor? draws, bool targets, int[] shape,"
    " ScalarType dtype) -> Tensor"
)
_LIBRARY.impl("read_examples", _read_examples, "CompositeExplicitAutograd")
READ_EXAMPLES = torch.ops.fedlocal.read_examples.default
torch.library.register_fake(READ_EXAMPLES, _read_examples_fake, lib=_LIBRARY)
torch.library.register_vmap(READ_EXAMPLES, _read_examples_vmap, lib=_LIBRARY)
