"""Local steps as replays of a CUDA graph, so that the host launches one graph for each step.

A graph holds one step. It reads its arguments from buffers and writes the next state back to them,
so it serves every client, round and number of steps. Nothing that a graph allocates outlives its
replay, which lets all graphs of a run share one memory pool.
"""

import gc
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import compress
from threading import Lock
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import (
    VIEW_OPS,
    find_aliases,
    fold_constants,
    has_in_place_ops,
    substitute_fast_functions,
)
from fedlocal.runtime.tracing.large_updates import OUT_VARIANTS
from fedlocal.runtime.tracing.layer_updates import hoist_ops_before_splits, use_per_layer_updates
from fedlocal.runtime.tracing.layouts import (
    HOST_READS,
    enforce_kernel_input_strides,
    remove_convolution_copies,
)
from fedlocal.runtime.tracing.trace import FlatFunction, InPlaceStep, shorten_error
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.torch_private import TO_COPY
from fedlocal.vectors.trees import Tree, iter_leaf_rows, leaves, take, unflatten_like

log = get_logger(__name__)

# Maximum graphs per run; steps of further shapes are not captured. Most runs have one to three.
MAX_GRAPHS = 32
# Share of an entry's change by which the first replay may differ from the step.
_REPLAY_TOLERANCE = 0.01

aten = torch.ops.aten

# The only operations of `torch.linalg` that never wait for an error code.
_PLAIN_LINALG = (aten.linalg_vector_norm.default, aten.linalg_cross.default)


def supports_cuda_graphs(device: torch.device) -> bool:
    """Return whether steps on a device can be captured as CUDA graphs."""
    return hasattr(torch.get_device_module(device), "CUDAGraph")


class _CapturedStep(NamedTuple):
    """A local step as a CUDA graph: its launch, and the static input tensor of each argument."""

    replay: Callable[[], None]
    buffers: list[Tensor]


class CudaGraphStepLoop:
    """Callable that runs a sequence of local training steps by replaying a CUDA graph per step.

    If the step cannot be captured, it falls back to the ordinary loop, `TracedFunction.scan`.

    Attributes:
        obstacle: Why a step was not captured as a CUDA graph; "" if all could be.
    """

    def __init__(self, step: TracedFunction, device: torch.device) -> None:
        self._step = step
        self._device = device
        self._cuda: Any = torch.get_device_module(device)
        self._graphs: dict[Hashable, _CapturedStep] = {}
        # Graphs run one after another, and share the buffers that have the same shape.
        self._buffers: dict[Hashable, Tensor] = {}
        self._lock = Lock()
        self._pool = self._stream = None
        self._has_failed = False
        self.obstacle = ""

    @property
    def is_used(self) -> bool:
        """True if at least one step is captured."""
        return bool(self._graphs)

    @torch.no_grad()
    def __call__(self, state: Tree, per_step: Tree, shared: Tree) -> Tree:
        """Take one step per row of `per_step`, and return the final state in new tensors.

        `shared` holds the inputs that are the same in every step. All tensors must be contiguous.
        """
        trees = state, take(per_step, 0), shared
        step, is_due = self._step.prepare_step(trees)
        # Work on another GPU than the current one would not be captured.
        with self._lock, torch.accelerator.device_index(self._device.index):
            if isinstance(step, TracedGpuStep) and (
                graph := self._get_or_capture_graph(step, [*leaves(trees)])
            ):
                # `TracedFunction.scan` takes the step that it checks.
                replayed = take(per_step, slice(-1)) if is_due else per_step
                state = unflatten_like(
                    state, _replay_steps(graph, step.read_mask, state, replayed, shared)
                )
                if not is_due:
                    return state
                per_step = take(per_step, slice(-1, None))
        return self._step.scan(state, per_step, shared)

    def _get_or_capture_graph(
        self, step: TracedGpuStep, arguments: list[Tensor]
    ) -> _CapturedStep | None:
        """Return the graph of a step, which is captured at the first call; None if it has none."""
        if step.obstacle or self._has_failed:
            self.obstacle = self.obstacle or step.obstacle
            return None
        # A graph reads addresses, and a callback may give a frozen parameter other memory.
        key = step, *(constant.data_ptr() for constant in step.constants)
        if key not in self._graphs and len(self._graphs) < MAX_GRAPHS:
            try:
                self._graphs[key] = self._capture_graph(step, arguments)
            except Exception as error:
                # An error of the step itself is raised again when it runs without a graph.
                self.obstacle = shorten_error(error)
                log.warning(
                    "the local step could not be captured as a CUDA graph, and runs without"
                    " one: %s",
                    self.obstacle,
                )
                self._has_failed = True
                self._graphs.clear()
                self._buffers.clear()
        return self._graphs.get(key)

    def _capture_graph(self, step: TracedGpuStep, arguments: list[Tensor]) -> _CapturedStep:
        """Capture a step as a CUDA graph; raise RuntimeError if a replay gives other results."""
        cuda = self._cuda
        if self._stream is None:
            self._pool = cuda.graph_pool_handle()
            self._stream = cuda.Stream()
        buffers = list[Tensor]()
        for position, like in enumerate(arguments):
            key = position, like.shape, like.dtype
            if key not in self._buffers:
                self._buffers[key] = torch.empty_like(like, memory_format=torch.contiguous_format)
            buffers.append(self._buffers[key].copy_(like))
        state = buffers[: step.result_count]
        graph = cuda.CUDAGraph()
        with _use_stream(cuda, self._stream), _pause_garbage_collection():
            # Libraries choose their algorithms and allocate their workspaces in a first call.
            step.advance(*buffers)
            # Other threads, such as those of trackers, may use the GPU meanwhile.
            with cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"):
                step.advance(*buffers)
        expected = [buffer.clone() for buffer in state]
        for buffer, argument in zip(state, arguments, strict=False):
            buffer.copy_(argument)
        graph.replay()
        # A graph silently omits the work that a user's operation does on the host.
        if not all(map(_is_replay_close, state, expected, arguments, strict=False)):
            raise RuntimeError("its replay gives different results")
        return _CapturedStep(graph.replay, buffers)


def _is_replay_close(replayed: Tensor, expected: Tensor, before: Tensor) -> bool:
    """Return whether a step replayed from a CUDA graph approximately matches the ordinary step.

    An entry is a mismatch if its error exceeds 1 % of its update, `expected - before`. The check
    passes if the number of mismatches is at most half the number of updated entries. It is lenient
    because atomic additions round differently at each call, which Adam amplifies in tiny gradients.
    """
    replayed, expected, before = (t.float().nan_to_num() for t in (replayed, expected, before))
    change = (expected - before).abs()
    wrong = (replayed - expected).abs() > _REPLAY_TOLERANCE * change
    return bool(2 * wrong.count_nonzero() <= change.count_nonzero())


def _replay_steps(
    graph: _CapturedStep,
    argument_is_read: Sequence[bool],
    state: Tree,
    per_step: Tree,
    constant_inputs: Tree,
) -> list[Tensor]:
    """Replay a CUDA graph once per local step, and return the tensors of the final state.

    `per_step` has one row per step. Only the arguments marked in `argument_is_read` are copied.
    """
    state_end = len([*leaves(state)])
    shared_start = len([*leaves((state, per_step))])

    def load(places: slice, tensors: Sequence[Tensor]) -> None:
        pairs = zip(graph.buffers[places], tensors, strict=True)
        for buffer, tensor in compress(pairs, argument_is_read[places]):
            buffer.copy_(tensor)

    load(slice(state_end), [*leaves(state)])
    load(slice(shared_start, None), [*leaves(constant_inputs)])
    for row in iter_leaf_rows(per_step):
        load(slice(state_end, shared_start), row)
        graph.replay()
    return [buffer.clone() for buffer in graph.buffers[:state_end]]


@contextmanager
def _use_stream(cuda: Any, stream: Any) -> Iterator[None]:
    """Run the enclosed code on a CUDA `stream`, synchronized with the current stream at both ends.

    The final synchronization also happens after an error. `cuda` is a module such as `torch.cuda`.
    """
    current = cuda.current_stream()
    stream.wait_stream(current)
    try:
        with cuda.stream(stream):
            yield
    finally:
        current.wait_stream(stream)


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    """Collect garbage, then disable the collector while the enclosed code captures a CUDA graph.

    Freeing an earlier run's CUDA graph during a capture would break the capture.
    """
    was_enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@dataclass(frozen=True, eq=False)
class TracedGpuStep(InPlaceStep):
    """A traced local training step on a GPU, in an out-of-place and an in-place form.

    Both take a flat list of tensors, of which the first `result_count` are the training state.

    Attributes:
        forward: Returns the next state, and changes no argument.
        advance: Overwrites the state arguments, which must be contiguous and share no memory.
        result_count: Number of state tensors.
        read_mask: Whether the step reads each argument.
        constants: Other tensors that it reads, such as the examples and frozen parameters.
        obstacle: Why the step cannot be captured as a CUDA graph; "" if no reason is known.
    """

    forward: FlatFunction
    advance: Callable[..., None]
    result_count: int
    read_mask: list[bool]
    constants: list[Tensor]
    obstacle: str

    def __call__(self, *tensors: Tensor) -> Any:
        """Take a step whose results are new tensors."""
        return self.forward(*tensors)

    def in_place(self, *tensors: Tensor) -> Sequence[Tensor]:
        if self.obstacle or not all(tensor.is_contiguous() for tensor in tensors):
            return self.forward(*tensors)
        self.advance(*tensors)
        return tensors[: self.result_count]


def build_traced_gpu_step(graph: GraphModule, compiled: FlatFunction | None) -> TracedGpuStep:
    """Build a GPU step from a traced graph, using its `compiled` version if there is one."""
    obstacle = _find_cuda_graph_obstacle(graph)
    reads = [bool(node.users) for node in graph.graph.find_nodes(op="placeholder")]
    constants = [getattr(graph, str(node.target)) for node in graph.graph.find_nodes(op="get_attr")]
    if compiled:
        forward = in_place = compiled
    else:
        enforce_kernel_input_strides(graph)
        remove_convolution_copies(graph)
        hoist_ops_before_splits(graph)
        fold_constants(graph)
        # The copy shares the constants.
        overwriting = GraphModule(graph, deepcopy(graph.graph))
        _rewrite_updates_in_place(overwriting)
        substitute_fast_functions(graph)
        substitute_fast_functions(overwriting)
        forward = graph.forward
        in_place = overwriting.forward
    results = len(_pair_state_inputs_and_outputs(graph))
    return TracedGpuStep(
        forward, partial(_step_in_place, in_place), results, reads, constants, obstacle
    )


def _step_in_place(step: FlatFunction, *tensors: Tensor) -> None:
    """Call `step(*tensors)`, and copy result i into `tensors[i]` unless it is there already."""
    results = step(*tensors)
    state = {tensor.untyped_storage().data_ptr() for tensor in tensors[: len(results)]}
    copies = [
        # A result may be another part of the state, which is about to be overwritten.
        (old, new.clone() if new.untyped_storage().data_ptr() in state else new)
        for old, new in zip(tensors, results, strict=False)
        if new.data_ptr() != old.data_ptr() or not new.is_contiguous()
    ]
    for old, new in copies:
        old.copy_(new)


def _rewrite_updates_in_place(graph: GraphModule) -> None:
    """Rewrite a step's graph so that elementwise updates write into the old state, using `out=`.

    This saves a copy of the model. A graph that already has in-place operations is not changed.
    """
    if has_in_place_ops(graph):
        return
    order = {node: place for place, node in enumerate(graph.graph.nodes)}
    updates: dict[Node, Node] = {}
    for old, new in _pair_state_inputs_and_outputs(graph):
        while new.target in VIEW_OPS and _has_same_flat_layout(new, old):
            new = new.all_input_nodes[0]
        if new.target in OUT_VARIANTS and _can_overwrite(new, old, order):
            updates.setdefault(new, old)
    for new, old in updates.items():
        with graph.graph.inserting_before(new):
            out = graph.graph.call_function(aten.view.default, (old, new.meta["val"].shape))
        out.meta["val"] = new.meta["val"]
        new.target = OUT_VARIANTS[new.target]
        new.kwargs = {**new.kwargs, "out": out}
    use_per_layer_updates(graph)


def _can_overwrite(result_node: Node, input_node: Node, node_positions: dict[Node, int]) -> bool:
    """Return whether the elementwise `result_node` can safely write its result into `input_node`.

    Their memory layouts must match, and no later node may read `input_node` or a view of it.
    `node_positions` gives each node's position in the graph.
    """
    views = find_aliases(input_node)
    is_last = all(
        node_positions[user] <= node_positions[result_node] for view in views for user in view.users
    )
    operands = views.intersection(result_node.all_input_nodes)
    return is_last and all(
        _has_same_flat_layout(one, input_node) for one in (result_node, *operands)
    )


def _has_same_flat_layout(node: Node, other: Node) -> bool:
    """Return whether both tensors are contiguous, with equal dtypes and numbers of elements."""
    a = node.meta["val"]
    b = other.meta["val"]
    is_dense = a.is_contiguous() and b.is_contiguous()
    return is_dense and a.numel() == b.numel() and a.dtype == b.dtype


def _pair_state_inputs_and_outputs(graph: GraphModule) -> list[tuple[Node, Node]]:
    """Return the (input node, output node) pair of each state tensor of a step's graph."""
    results: Any = graph.graph.output_node().args[0]
    return [*zip(graph.graph.find_nodes(op="placeholder"), results, strict=False)]


def _find_cuda_graph_obstacle(graph: GraphModule) -> str:
    """Return why a step cannot be captured as a CUDA graph; "" if no reason is known."""
    for node in graph.graph.nodes:
        if node.target in HOST_READS:
            return "batches are read on the host"
        if _has_uncapturable_cpu_access(node):
            return "the step uses a tensor on the CPU"
        if "linalg" in str(node.target) and node.target not in _PLAIN_LINALG:
            return f"{node.target} waits for the GPU"
    for old, new in _pair_state_inputs_and_outputs(graph):
        before = old.meta["val"]
        after = new.meta["val"]
        if (before.shape, before.dtype) != (after.shape, after.dtype):
            return "the step changes the shape or dtype of its state"
    return ""


def _has_uncapturable_cpu_access(node: Node) -> bool:
    """Return whether a node involves CPU memory in a way that prevents CUDA graph capture.

    This holds for copies between CPU and GPU, for non-scalar CPU operands of GPU operations, and
    for CPU inputs other than literals, whose values a CUDA graph would freeze at capture.
    """
    if node.op != "call_function":
        is_literal = all(user.target is aten.lift_fresh_copy.default for user in node.users)
        return _is_on_host(node) and not is_literal
    is_copy = node.target in (TO_COPY, aten.copy.default, aten.copy_.default)
    operands = [one for one in node.all_input_nodes if _is_on_host(one) != _is_on_host(node)]
    return any(is_copy or (_is_on_host(one) and one.meta["val"].dim()) for one in operands)


def _is_on_host(node: Node) -> bool:
    """Return whether a graph node's result is a tensor on the CPU."""
    value = node.meta.get("val")
    return isinstance(value, Tensor) and value.device.type == "cpu"
