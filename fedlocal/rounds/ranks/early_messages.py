"""Encode the messages of a cohort before its local steps, so that they can travel meanwhile."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.precision import use_product_precision
from fedlocal.rounds.client import encode_start_model
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.cohort import add_client_axis_to_broadcast
from fedlocal.rounds.receivers import BroadcastReceivers
from fedlocal.rounds.runtime_interface import CohortWork, argsort_by_most_steps
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.compress.base import Dense
from fedlocal.slots.custom import find_custom_components
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import count_rows_per_block, is_too_large_to_stack
from fedlocal.vectors.stacking import pick_rows
from fedlocal.vectors.trees import Tree, map_rows, take, tree_map


def encode_before_training(
    cohort: BroadcastReceivers,
    states: ClientTable,
    work: CohortWork,
    put_messages: Callable[[IntArray, Tree, Tensor], None],
    offload_folder: str | None,
) -> ClientTable | None:
    """Encode the clients' messages before their local steps, so they can be sent during training.

    This serves overlapped strategies, whose message depends only on the model that a client starts
    from. The clients are encoded a block at a time.

    Args:
        cohort: The clients that this process trains, with the server's broadcast.
        states: Table with the states of these clients.
        work: Their local steps, learning rates and random numbers for compression.
        put_messages: Called for each block with its indices in `cohort`, its encoded messages and
            the compressor's random numbers.
        offload_folder: Folder to which the returned table is offloaded; None keeps it in memory.

    Returns:
        A table with each client's `EarlyMessage`, by its index in `cohort`. None for a large cohort
        without compression, whose messages are recomputed later instead of stored.
    """
    sim = cohort.sim
    count = len(work.clients)
    sample, _ = sim.messages.upload.sample
    is_uncompressed = isinstance(sample, Dense) and sim.strategy.uplink.lossless
    stores_messages = not (is_uncompressed and is_too_large_to_stack(count, len(sim.start)))
    encode = map_rows(partial(encode_start_model, sim.strategy))
    inputs = (
        add_client_axis_to_broadcast(cohort.build_start_broadcast(lazy=True)),
        _sum_shared_steps_and_lrs(work, sim.start),
        work.noise,
    )
    order = argsort_by_most_steps(work.steps)
    block_size = sim.once(_choose_encoding_block_size)
    table = None
    for first in range(0, count, block_size):
        rows = order[first : first + block_size]
        broadcast, progress, noise = pick_rows(inputs, rows)
        with use_product_precision(sim.objective.precision), torch.no_grad():
            early = encode(states.take(work.clients[rows]), broadcast, progress, noise)
        put_messages(rows, early.message, noise)
        if stores_messages:
            table = table or ClientTable.of(take(early, 0), count)
            table = table.put(rows, tree_map(Tensor.contiguous, early), offload_folder)
    return table


def _sum_shared_steps_and_lrs(work: CohortWork, like: Tensor) -> tuple[Tensor, Tensor]:
    """Count each client's local steps that train the shared (not the personal) parameters.

    Returns:
        The number of these steps, [S], and the sum of their learning rates, [S], both with the
        dtype and device of `like`.
    """
    steps = work.steps - work.personal_steps
    sums = work.rates[:, work.personal_steps :].cumsum(1)
    return like.new_tensor(steps), like.new_tensor(sums[np.arange(len(steps)), steps - 1])


def _choose_encoding_block_size(sim: Simulation) -> int:
    """Return how many clients' messages are encoded in one vectorized call.

    It is 1 with a user-defined aggregation rule or compressor, which may not support `torch.vmap`.
    Otherwise it follows from the model's size.
    """
    strategy = sim.strategy
    is_custom = find_custom_components(strategy.mixing) or find_custom_components(strategy.uplink)
    return 1 if is_custom else count_rows_per_block(len(sim.start))
