"""Groups of clients that train at once under vmap: their size, padded inputs and vmap trial.

A group's work is stacked with padding for different batch sizes and steps. `Client.step` hands the
mask to `Objective.step`, which leaves padding out of the loss (`objective/steps/batch_loss.py`).
"""

from collections.abc import Callable, Sequence
from math import ceil
from operator import getitem
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.objective.gradients import Batch
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.client.client import get_step_batch
from fedlocal.rounds.interfaces import (
    ClientProtocol,
    CohortWork,
    build_chunked_full_batch,
    build_shared_step_mask,
)
from fedlocal.rounds.run_state import Broadcast, ClientState, PaddedWork
from fedlocal.runtime.round_parts import (
    compute_start_models,
    get_step_inputs,
    vectorize_round_end,
    vectorize_round_start,
    vectorize_step,
)
from fedlocal.runtime.tracing.graph_passes import VIEW_OPS, count_result_bytes
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.device import get_gpu_memory_budget
from fedlocal.utils.run_warnings import suppress_warnings
from fedlocal.utils.text import format_count
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, expand, leaves, take, tree_map, unflatten_like

Executor = Literal["auto", "vectorized", "vectorised", "chunked", "sequential"]
EXECUTORS = ("auto", "vectorized", "chunked", "sequential")
# Executors that take as many clients as fit into memory.
MEMORY_LIMITED_EXECUTORS = ("auto", "chunked")

SPLIT_OPS = {torch.ops.aten.split_with_sizes.default, torch.ops.aten.split.Tensor}

# On a CPU a step should fit into the caches; more clients at once gain nothing.
CPU_BYTES = 32 << 20
# Minimum groups in parallel threads: enough for several cores, with similar clients in each.
MIN_THREADED_GROUPS = 5
# Mean FLOPs per operation from which the call overhead is negligible.
TARGET_FLOPS_PER_OP = 1e6
# Mean FLOPs per operation from which a second thread does not mostly wait for the GIL.
MIN_FLOPS_PER_OP = 2e5
# Share of a process's GPU memory. A CUDA graph keeps as much for itself while other work runs, and
# the rest is for data, states and libraries.
GPU_SHARE = 1 / 3

# torch.vmap raises these for operations that it cannot batch, and for user code that looks at
# values (`if`, `.item()`).
VMAP_ERRORS = (RuntimeError, ValueError, TypeError, AttributeError, AssertionError)


def choose_vmap_group_size(
    execution_mode: Executor, num_clients: int, measure_step_bytes: Callable[[], int], like: Tensor
) -> int:
    """Return how many clients train at once under vmap.

    The mode "vectorised" takes all of a cohort's `num_clients`, and "sequential" one after another.
    "chunked" and "auto" take as many as fit into the memory budget of the device of `like`.
    """
    if execution_mode == "vectorised" or num_clients == 1:
        return num_clients
    if execution_mode == "sequential":
        return 1
    return max(
        1, min(num_clients, get_step_memory_budget(like.device) // max(measure_step_bytes(), 1))
    )


def choose_threaded_group_size(num_clients: int, flops_per_op: float) -> int | None:
    """Return how many clients each parallel thread trains at once; None if threads do not pay.

    Larger groups need fewer operator calls. The overhead of these calls matters for small
    operations, and the GIL keeps threads from overlapping it.

    `flops_per_op` is the mean over the operations of one client's training step.

    >>> [choose_threaded_group_size(20, cost) for cost in (1e5, 4e5, 3e6)]
    [4, 3, 1]
    >>> choose_threaded_group_size(20, 1e4)
    """
    width = min(
        ceil(num_clients / MIN_THREADED_GROUPS), ceil(TARGET_FLOPS_PER_OP / max(flops_per_op, 1))
    )
    return width if width * flops_per_op >= MIN_FLOPS_PER_OP else None


def get_step_memory_budget(device: torch.device) -> int:
    """Return the memory budget in bytes for one local step of a group of clients."""
    return CPU_BYTES if device.type == "cpu" else int(GPU_SHARE * get_gpu_memory_budget(device))


def split_into_groups(client_positions: IntArray, max_size: int) -> list[IntArray]:
    """Split client positions into the fewest groups of at most `max_size` clients.

    The sizes are nearly equal, since each distinct size is traced separately.
    """
    if len(client_positions) <= max_size:
        return [client_positions]
    return np.array_split(client_positions, -(-len(client_positions) // max_size))


def describe_vmap_groups(max_group_size: int, batchable_counts: Sequence[int]) -> str:
    """Describe how a round's clients are split into groups that train at once.

    `batchable_counts` has the size of each set of clients that can share a group.

    >>> describe_vmap_groups(64, [64]), describe_vmap_groups(16, [64]), describe_vmap_groups(1, [8])
    ('vectorised: 64 clients at once', 'chunked: 4 groups of 16 clients', 'sequential: 8 clients')
    >>> describe_vmap_groups(64, [2, 1])
    'chunked: 2 groups of up to 2 clients, whose batches differ in size'
    """
    counts = [ceil(clients / max_group_size) for clients in batchable_counts]
    largest = max(ceil(n / count) for n, count in zip(batchable_counts, counts, strict=True))
    several = len(batchable_counts) > 1
    suffix = ", whose batches differ in size" if several and max_group_size > 1 else ""
    if largest == 1 and sum(counts) > 1:
        return f"sequential: {sum(batchable_counts)} clients{suffix}"
    if sum(counts) == 1:
        return f"vectorised: {format_count(largest, 'client')} at once"
    size_text = f"up to {largest}" if several else largest
    return f"chunked: {sum(counts)} groups of {size_text} clients{suffix}"


def estimate_peak_bytes(graph: GraphModule) -> int:
    """Return the peak bytes of live tensors while the graph runs, without its inputs."""
    nodes = [node for node in graph.graph.nodes if node.op == "call_function"]
    # Last node that reads each node's memory, directly or through views.
    last_reader: dict[Node, Node] = {}
    for node in nodes:
        for used in (node, *node.all_input_nodes):
            last_reader[_find_memory_owner(used)] = node
    live_bytes = peak = 0
    freed_bytes: dict[Node, int] = {}
    owners = {owner for owner in map(_find_memory_owner, nodes) if owner.op == "call_function"}
    for owner in owners:
        reader = last_reader[owner]
        freed_bytes[reader] = freed_bytes.get(reader, 0) + count_result_bytes(owner)
    for node in nodes:
        live_bytes += count_result_bytes(node) if _find_memory_owner(node) is node else 0
        peak = max(peak, live_bytes)
        live_bytes -= freed_bytes.get(node, 0)
    return peak


def _find_memory_owner(node: Node) -> Node:
    """Follow views and splits back to the graph node that owns the storage of a node's tensor."""
    while (
        node.target in VIEW_OPS
        or node.target in SPLIT_OPS
        or (node.target is getitem and node.all_input_nodes[0].target in SPLIT_OPS)
    ):
        node = node.all_input_nodes[0]
    return node


class GroupInputs(NamedTuple):
    """The part of a round's plan that concerns a group of G clients.

    Attributes:
        rows: The clients' positions in the cohort, [G].
        ids: The same positions on the device.
        work: Their padded work on the device, without `noise` and `label_counts`.
    """

    rows: IntArray
    ids: Tensor
    work: PaddedWork

    def select(self, tree: Tree) -> Tree:
        """Return these clients' rows of a tree of tensors or `LazyRows` of the whole cohort."""
        if len(self.rows) == 1:
            # Views: an index would copy the state, the model and the controls.
            return expand(take(tree, int(self.rows[0])), 1)
        return tree_map(self._index, tree)

    def complete_work(self, cohort_work: CohortWork) -> PaddedWork:
        """Return the work with the inputs that may be as large as a model, and so are read late."""
        noise, counts = tree_map(self._index, (cohort_work.noise, cohort_work.label_counts))
        return self.work._replace(noise=noise, label_counts=counts)

    def _index(self, stack: Tree) -> Tree:
        if isinstance(stack, LazyRows):
            return stack[self.rows]
        return stack if is_full_range(self.rows, len(stack)) else stack[self.ids]


def upload_group_inputs(
    cohort_work: CohortWork, row_groups: list[IntArray], like: Tensor, can_pad: Callable[[], bool]
) -> list[GroupInputs]:
    """Pad and stack the work of each group for vmap, and copy all of it to the device at once.

    `row_groups` has the positions of each group's clients in `cohort_work`. The caller ensures that
    their mini-batches have equal sizes or may be padded.

    `like` has the run's dtype and device. `can_pad` returns whether a client's whole dataset may be
    split into padded chunks, and is called only if the strategy needs full-batch gradients or
    losses.
    """
    on_host = torch.empty(0, dtype=like.dtype)
    inputs = tuple(
        (torch.from_numpy(rows), _pad_and_stack_work(cohort_work, rows, on_host, can_pad))
        for rows in row_groups
    )
    uploaded = copy_to_device(inputs, like.device)
    return [GroupInputs(rows, *one) for rows, one in zip(row_groups, uploaded, strict=True)]


def _pad_and_stack_work(
    cohort_work: CohortWork, rows: IntArray, like: Tensor, can_pad: Callable[[], bool]
) -> PaddedWork:
    """Return the work of G clients on the host; per-step tensors are [steps, G, ...]."""
    steps = cohort_work.steps[rows]
    longest = int(steps.max())
    rates = torch.tensor(cohort_work.rates[rows, :longest], dtype=like.dtype)
    widths = np.array([cohort_work.indices[row].shape[1] for row in rows])

    def stack(arrays: list[IntArray]) -> Tensor | tuple[()]:
        return _pad_and_stack([arrays[row] for row in rows]) if arrays else ()

    # The seeds of the model's randomness, such as dropout, and the steps that train shared
    # parameters. Both are [steps, G].
    keys = shared = ()
    if cohort_work.keys.size:
        keys = _transpose_steps_first(torch.from_numpy(cohort_work.keys[rows, :longest]))
    if cohort_work.personal_steps:
        shared = build_shared_step_mask(cohort_work, longest, like)
        shared = _transpose_steps_first(shared.repeat(len(rows), 1))
    full_batch = ()
    if cohort_work.full_batch:
        examples = [cohort_work.full_batch[row] for row in rows]
        full_keys = cohort_work.full_keys
        full_keys = full_keys[rows] if full_keys.size else full_keys
        full_batch = build_chunked_full_batch(examples, full_keys, like, can_pad)
    absent: Tree = ()
    return PaddedWork(
        batches=Batch(
            indices=_pad_and_stack([cohort_work.indices[row] for row in rows]),
            active=tree_map(_transpose_steps_first, _build_padding_mask(steps)),
            draws=stack(cohort_work.draws),
            key=keys,
            shared=shared,
            drawn=stack(cohort_work.drawn),
        ),
        mask=_build_padding_mask(widths),
        rates=_transpose_steps_first(rates),
        noise=absent,
        full_batch=full_batch,
    )


def group_by_batch_shape(cohort_work: CohortWork) -> list[IntArray]:
    """Group the positions of a round's clients so that each group can be stacked without padding.

    Clients in a group have the same mini-batch size. If the strategy reads whole datasets, as for
    full-batch gradients, they also have the same number of examples.
    """
    widths = [[examples.shape[1] for examples in cohort_work.indices]]
    if cohort_work.full_batch:
        widths.append([len(examples) for examples in cohort_work.full_batch])
    return group_equal_rows(np.array(widths, np.int64).T)


def group_equal_rows(values: IntArray) -> list[IntArray]:
    """Return one array of row indices for each distinct row of a 2D array."""
    # Most runs have one group, and sorting takes a tenth of a millisecond.
    if (values == values[0]).all():
        return [np.arange(len(values))]
    _, group_ids = np.unique(values, axis=0, return_inverse=True)
    return [np.flatnonzero(group_ids.reshape(-1) == group) for group in range(group_ids.max() + 1)]


def _transpose_steps_first(values: Tensor) -> Tensor:
    """Transpose [clients, steps] to a new contiguous tensor [steps, clients].

    Traced graphs are cached by input strides, so these must not depend on the number of steps. With
    a single client, `contiguous()` would not ensure that.
    """
    return values.T.clone(memory_format=torch.contiguous_format)


def is_full_range(rows: IntArray, count: int) -> bool:
    """Return whether `rows` is 0..count - 1, so that a slice replaces a copy by index."""
    return len(rows) == count and rows.tolist() == [*range(count)]


def _pad_and_stack(arrays: list[IntArray]) -> Tensor:
    """Zero-pad one array [steps, batch size, ...] per client, and stack them along axis 1.

    The result is [max steps, clients, max batch size, ...].
    """
    steps, widths, *_ = map(max, zip(*[array.shape for array in arrays], strict=True))
    if steps > 1 and all(len(array) == steps and array.strides[0] == 0 for array in arrays):
        # Full batches, which all steps share.
        first_step = _pad_and_stack([array[:1] for array in arrays])
        return first_step.expand(steps, *first_step.shape[1:])
    stacked = np.zeros((steps, len(arrays), widths, *arrays[0].shape[2:]), dtype=np.int64)
    for row, client_array in enumerate(arrays):
        stacked[: client_array.shape[0], row, : client_array.shape[1]] = client_array
    return torch.from_numpy(stacked)


def _build_padding_mask(lengths: IntArray) -> Tensor | tuple[()]:
    """Return a mask whose row i is True in its first `lengths[i]` entries.

    Returns () if all lengths are equal, since nothing is padded then.
    """
    longest = lengths.max()
    if (lengths == longest).all():
        return ()
    return torch.from_numpy(np.arange(longest) < lengths[:, None])


class NotBatchable(Exception):
    """Raised if vmap cannot train the clients of several runs of a sweep in one batch.

    The runs must then be executed separately.
    """


def find_batching_obstacle(
    client: ClientProtocol, states: ClientState, broadcast: Broadcast, work: PaddedWork
) -> str:
    """Try a one-step round under `torch.vmap`; return why it fails, or "" if it works.

    The trial has G clients, one or two. Every tensor of `states` is [G, ...], and the per-step
    tensors of `work` are [steps, G, ...].

    Raises:
        Exception: Any error that computing a client's gradient raises without vmap.
    """
    try:
        with suppress_warnings():
            models = compute_start_models(client, states, broadcast, work)
    except VMAP_ERRORS as error:
        return shorten_error(error)
    gradient_inputs = models, client.parts(states, broadcast), get_step_batch(work, 0)
    reason = find_gradient_vmap_obstacle(
        client.gradients.step, gradient_inputs, client.gradients.precision
    )
    if reason:
        return reason
    round_inputs = states, broadcast, work

    def run_round(*tensors: Tensor) -> tuple[()]:
        _run_one_step_trial_round(client, *unflatten_like(round_inputs, tensors))
        return ()

    try:
        with suppress_warnings():
            if len(broadcast.model) > 1:
                _run_one_step_trial_round(client, *round_inputs)
            else:
                # A group of one would bypass vmap.
                torch.vmap(run_round)(*leaves(expand(round_inputs, 1)))
    except VMAP_ERRORS as error:
        return shorten_error(error)
    return ""


def _run_one_step_trial_round(
    client: ClientProtocol, states: ClientState, broadcast: Broadcast, work: PaddedWork
) -> None:
    """Run a vectorized round with a single local step, only to see whether it raises."""
    at_start, local = vectorize_round_start(client)(states, broadcast, work)
    shared = at_start, work.mask, broadcast.correction
    local = vectorize_step(client)(local, take(get_step_inputs(work), 0), shared)
    vectorize_round_end(client)(states, at_start, local, broadcast.correction, work)


@use_full_precision()
def find_gradient_vmap_obstacle(gradient: Callable[..., Tree], inputs: Tree, precision: str) -> str:
    """Return why `torch.vmap(gradient)` fails or disagrees with a plain loop; "" if it agrees.

    `gradient` computes one client's gradient. `inputs` are its arguments for G clients, every
    tensor [G, ...], beginning with the model. `precision` sets the tolerance.
    """
    sequential = [gradient(*take(inputs, row)) for row in range(len(inputs[0]))]
    try:
        with suppress_warnings():
            batched = torch.vmap(gradient)(*inputs)
    except VMAP_ERRORS as error:
        return shorten_error(error)
    for row, expected in enumerate(sequential):
        actual = take(batched, row)
        pairs = zip(leaves(tuple(actual)), leaves(tuple(expected)), strict=True)
        # A coarser dtype inside the model widens no tolerance here: a failure costs only time.
        if not all(_are_gradients_close(one, other, precision) for one, other in pairs):
            return "torch.vmap gives a different gradient than the model without vmap"
    return ""


def _are_gradients_close(actual: Tensor, expected: Tensor, precision: str) -> bool:
    """Return whether two gradients differ by rounding only, relative to the largest entry.

    `precision` ("full", "tf32" or "bf16") sets the tolerance. The result is also True if `expected`
    has a non-finite entry.
    """
    compute_dtype = {"bf16": torch.bfloat16, "tf32": torch.float16}.get(precision, actual.dtype)
    if not actual.numel() or not bool(torch.isfinite(expected).all()):
        return True
    tolerance = torch.finfo(compute_dtype).eps ** 0.5 * max(float(expected.abs().max()), 1e-30)
    return bool(((actual - expected).abs() <= tolerance).all())
