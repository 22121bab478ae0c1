"""Run a group's steps in batches of three fixed widths, which need at most three CUDA graphs.

Clients leave the group as they finish their steps. The others are covered by batches of the plan's
width, of its square root, and of one. A batch with few free places fills them with copies of its
last client, whose results are dropped.
"""

from collections.abc import Callable, Hashable, Iterator
from math import ceil, sqrt

import torch
from torch import Tensor

from fedlocal.vectors.trees import Tree, concatenate, is_absent, take, tree_map

# Maximum ratio of computed steps, including padding, to useful steps.
MAX_PADDING_RATIO = 1.125

# (state, per_step, shared) -> state; see `round_parts.Scan`.
_Scan = Callable[[Tree, Tree, Tree], Tree]


def split_clients_into_fixed_sizes(num_clients: int, max_width: int) -> Iterator[tuple[slice, int]]:
    """Split the clients into batches of at most three sizes, to limit the CUDA graphs needed.

    A batch's width, its number of clients including padding, is `max_width`, the square root of
    that rounded up, or 1.

    Yields:
        The slice of the clients in each batch, and the batch's width.

    >>> splits = [split_clients_into_fixed_sizes(n, 10) for n in (9, 8, 6)]
    >>> [[(rows.stop - rows.start, width) for rows, width in split] for split in splits]
    [[(9, 10)], [(4, 4), (4, 4)], [(4, 4), (1, 1), (1, 1)]]
    """
    first = 0
    for width in (max_width, ceil(sqrt(max_width)), 1):
        while first < num_clients and first + width <= MAX_PADDING_RATIO * num_clients:
            yield slice(first, min(first + width, num_clients)), width
            first += width


def build_fixed_group_size_loop(step_loop: _Scan, max_group_size: int) -> _Scan:
    """Wrap a loop over local steps so that it runs on client batches of at most three sizes.

    Each size needs its own CUDA graph. Clients drop out as they finish their steps, and must be
    sorted by decreasing number of steps.

    Args:
        step_loop: The loop, (state, per-step inputs, constant inputs) -> state. It receives
            contiguous tensors, and only clients that take all of the steps.
        max_group_size: The largest number of clients in a batch. The other sizes are its square
            root and 1.
    """

    def scan(state: Tree, per_step: Tree, shared: Tree) -> Tree:
        batches, rates = per_step
        steps, clients = rates.shape
        counts = [steps] * clients if is_absent(batches.active) else batches.active.sum(0).tolist()
        per_step = (batches._replace(active=()), rates)
        finished = []
        first = 0
        for last in sorted({*counts} - {0}):
            remaining = sum(count >= last for count in counts)
            if remaining < clients:
                # A view would keep the whole batch in memory.
                finished.append(tree_map(Tensor.clone, take(state, slice(remaining, clients))))
            inputs = state, take(per_step, slice(first, last)), shared
            state = _concatenate_trees(
                [
                    _run_steps_on_padded_group(step_loop, *inputs, *one)
                    for one in split_clients_into_fixed_sizes(remaining, max_group_size)
                ]
            )
            first = last
            clients = remaining
        return _concatenate_trees([state, *reversed(finished)])

    return scan


def _run_steps_on_padded_group(
    step_loop: _Scan,
    state: Tree,
    per_step: Tree,
    constant_inputs: Tree,
    client_slice: slice,
    padded_size: int,
) -> Tree:
    """Run the local steps of the clients at `client_slice`, and return their new state.

    Args:
        step_loop: The loop over the steps, (state, per_step, shared) -> state.
        state: Training state of all G clients, every tensor [G, ...].
        per_step: Mini-batches and learning rates, every tensor [steps, G, ...].
        constant_inputs: Inputs that are the same in every step, every tensor [G, ...].
        client_slice: The clients to train.
        padded_size: Number of clients that `step_loop` receives; the last client is repeated as
            padding.
    """
    picked = client_slice
    count = client_slice.stop - client_slice.start
    if count < padded_size:
        positions = torch.arange(
            client_slice.start, client_slice.start + padded_size, device=per_step[1].device
        )
        picked = positions.clamp(max=client_slice.stop - 1)
    inputs = (
        take(state, picked),
        take(per_step, (slice(None), picked)),  # type: ignore[arg-type]
        take(constant_inputs, picked),
    )
    return take(step_loop(*_make_contiguous(inputs)), slice(count))


def _make_contiguous(tree: Tree) -> Tree:
    """Return a tree with all tensors contiguous; identical views of a tensor share one copy."""
    copies: dict[Hashable, Tensor] = {}

    def copy(tensor: Tensor) -> Tensor:
        key = tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype
        if key not in copies:
            copies[key] = tensor.contiguous()
        return copies[key]

    return tree_map(copy, tree)


def _concatenate_trees(parts: list[Tree]) -> Tree:
    """Concatenate the matching tensors of several trees on axis 0; return a single tree as is."""
    return parts[0] if len(parts) == 1 else concatenate(parts)
