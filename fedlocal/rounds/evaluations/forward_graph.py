"""Replay the forward passes of an evaluation as a CUDA graph, in runs whose steps are graphs.

A graph holds the Python values and the addresses of its capture. So the first batch of every set
calls the model, and the others are replayed only if that call has repeated the operations from
before the capture, with the same arguments. Otherwise the run calls the model from then on.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fedlocal.objective.checks.tolerances import list_tensors
from fedlocal.objective.gradients import LocalParts
from fedlocal.utils.machine.cuda_graphs import CaptureFailed, GraphStream
from fedlocal.utils.machine.device import measure_available_gpu_bytes
from fedlocal.utils.torch_private import LightweightDispatchMode
from fedlocal.vectors.trees import Tree, leaves, tree_map

# Returns the outputs on a batch, given the shared parameters [P] and the model's other parts.
Forward = Callable[[Tensor, LocalParts, Tensor], Tensor]

# Least number of batches of one size for which a graph pays.
_MIN_BATCHES = 3
# Share of the free memory that the graph may keep. Larger passes hide the host's work anyway.
_MEMORY_SHARE = 1 / 16
# The host awaits the results of operations with these tags.
_WAITING_TAGS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
_BACKENDS: Any = torch.backends


class GraphRunner(ABC):
    """Interface of a `Runner` that can capture its steps as CUDA graphs."""

    @property
    @abstractmethod
    def replays_graphs(self) -> bool:
        """True while the local steps replay graphs, which shows that the model suits them."""

    @abstractmethod
    def use_fewer_lanes(self) -> bool:
        """Free the memory of half of the lanes; return False if there is only one."""


class ForwardGraph:
    """The graph of one run's model in eval mode, for the first shape of batches that it meets."""

    def __init__(self, runner: GraphRunner, is_check_due: Callable[[], bool]) -> None:
        """While `is_check_due()`, the result of a replay is also compared with that of a call."""
        self._runner = runner
        self._is_check_due = is_check_due
        self._is_off = False
        # The buffers of the graph: its arguments, and its result.
        self._arguments: Tree = ()
        self._output: Tree = ()
        self._replay: Callable[[], None] | None = None
        self._operations: list[Hashable] = []
        # True if a logged call has the bits of a plain one; torch may choose other kernels in it.
        self._is_log_exact = False

    def compute_batches(
        self, forward: Forward, x: Tensor, parts: LocalParts, batches: Sequence[Tensor]
    ) -> list[Tensor]:
        """Return `forward(x, parts, batch)` for each batch; only the last one may be shorter."""
        if self._replay and not self._runner.replays_graphs:
            self._switch_off()
        full = [batch for batch in batches if batch.shape == batches[0].shape]
        outputs = []
        if len(full) >= _MIN_BATCHES and self._fits((x, parts, full[0])):
            with torch.accelerator.device_index(x.device.index):
                outputs = self._replay_batches(forward, (x, parts, full[0]), full[1:])
        return [*outputs, *(forward(x, parts, batch) for batch in batches[len(outputs) :])]

    def _fits(self, arguments: Tree) -> bool:
        """Return whether the graph is in use, and has or can get buffers for these arguments."""
        x, _, batch = arguments
        # Inputs that are read on demand have a class of their own.
        if self._is_off or not self._runner.replays_graphs or type(batch) is not type(x):
            return False
        if self._replay is None:
            return sum(one.nbytes for one in leaves(arguments)) < _get_memory_limit(x.device)
        return tree_map(_describe_form, arguments) == tree_map(_describe_form, self._arguments)

    def _replay_batches(
        self, forward: Forward, arguments: Tree, others: Sequence[Tensor]
    ) -> list[Tensor]:
        """Return the outputs on the batch in `arguments` and on `others`; [] without a graph."""
        is_new = self._replay is None
        self._arguments = self._arguments or tree_map(torch.empty_like, arguments)
        tree_map(Tensor.copy_, self._arguments, arguments)
        try:
            with _OperationLog() as log:
                first = forward(*self._arguments)
        except Exception:  # An error of the model itself is raised again by the plain call.
            self._switch_off()
            return []
        if is_new:
            self._capture(forward, log, first)
        is_valid = self._replay is not None and log.operations == self._operations
        if is_valid and (is_new or self._is_check_due()):
            replayed = self._replay_batch(arguments[-1])
            self._is_log_exact = replayed.equal(first)
            is_valid = self._is_log_exact or replayed.equal(forward(*self._arguments))
        if not is_valid:
            self._switch_off()
            return []
        # The output may be a view of the buffers.
        first = first.clone() if self._is_log_exact else self._replay_batch(arguments[-1])
        return [first, *map(self._replay_batch, others)]

    def _capture(self, forward: Forward, log: _OperationLog, output: Tensor) -> None:
        """Capture the call that has given this log and output, unless the log rules that out."""
        # A failed capture can damage torch's generator, so it is not used as the test.
        if log.needs_host or log.nbytes > _get_memory_limit(output.device):
            return
        self._operations = log.operations
        self._output = torch.empty_like(output)
        stream = GraphStream(output.device)
        with suppress(CaptureFailed):
            graph = stream.capture(lambda: self._output.copy_(forward(*self._arguments)))
            self._replay = partial(stream.run, graph)

    def _replay_batch(self, batch: Tensor) -> Tensor:
        """Return the outputs on a batch, as a new tensor."""
        assert self._replay is not None
        self._arguments[-1].copy_(batch)
        self._replay()
        return self._output.clone()

    def _switch_off(self) -> None:
        """Free the graph and its buffers for the rest of the run."""
        self._is_off = True
        self._replay = None
        self._arguments = self._output = ()


class _OperationLog(LightweightDispatchMode):
    """Dispatch mode that records everything that a CUDA graph of the enclosed work would fix.

    Attributes:
        operations: The precision of products, and then each operation with its arguments.
        needs_host: Whether an operation waits for the GPU, or uses a tensor of the host.
        nbytes: Total size of the tensors that the operations have allocated.
    """

    def __init__(self) -> None:
        super().__init__()
        precisions = _BACKENDS.cudnn.conv.fp32_precision, _BACKENDS.cuda.matmul.fp32_precision
        self.operations: list[Hashable] = [precisions]
        self.needs_host = False
        self.nbytes = 0
        # By address, the operation and the result that have allocated a storage.
        self._origins: dict[int, tuple[int, int]] = {}

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Record the operation, and call it."""
        keywords = kwargs or {}
        self.operations.append((operation, self._describe((args, [*keywords.items()]))))
        result = operation(*args, **keywords)
        operands = list_tensors((args, [*keywords.values()]))
        self.needs_host = self.needs_host or _needs_host(operation, operands, keywords)
        if not self.needs_host:
            known = {*map(_get_address, operands)}
            for place, tensor in enumerate(list_tensors(result)):
                if (address := _get_address(tensor)) not in known:
                    self._origins[address] = len(self.operations), place
                    self.nbytes += tensor.nbytes
        return result

    def _describe(self, value: Any) -> Hashable:
        """Identify an argument; a tensor by its origin, or by its address if it is older."""
        if isinstance(value, list | tuple):
            return tuple(map(self._describe, value))
        if not isinstance(value, Tensor) or not _is_dense_on_gpu(value):
            # Values are compared as text, since NaN differs from itself, and 0.0 equals -0.0.
            return None if isinstance(value, Tensor) else repr(value)
        address = _get_address(value)
        layout = value.storage_offset(), value.stride(), *_describe_form(value)
        return self._origins.get(address, address), *layout


def _needs_host(operation: Any, operands: list[Tensor], keywords: dict[str, Any]) -> bool:
    """Return whether an operation cannot be captured, since the host takes part in it."""
    name = operation.__name__.partition(".")[0]
    if not all(map(_is_dense_on_gpu, operands)) or str(keywords.get("device")) == "cpu":
        return True
    if name in ("index", "index_put", "index_put_"):
        # Only a mask has a number of entries that the host must read.
        return any(one.dtype in (torch.bool, torch.uint8) for one in operands[1:])
    # `lift_fresh` follows a copy from the host, and solvers return an error code.
    is_solver = "linalg" in name and name != "linalg_vector_norm"
    return name == "lift_fresh" or is_solver or not _WAITING_TAGS.isdisjoint(operation.tags)


def _is_dense_on_gpu(tensor: Tensor) -> bool:
    return not (tensor.is_cpu or tensor.is_nested) and tensor.layout == torch.strided


def _get_address(tensor: Tensor) -> int:
    """Return the address of a tensor's storage; 0 unless it is dense and on a GPU."""
    return tensor.untyped_storage().data_ptr() if _is_dense_on_gpu(tensor) else 0


def _describe_form(tensor: Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype


def _get_memory_limit(device: torch.device) -> float:
    return _MEMORY_SHARE * measure_available_gpu_bytes(device)
