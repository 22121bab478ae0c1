"""Encode the messages of a cohort before its local steps, so that they can travel meanwhile."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.precision import use_product_precision
from fedlocal.rounds.client import encode_start_model
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.cohort import expand_broadcast
from fedlocal.rounds.receivers import BroadcastReceivers
from fedlocal.rounds.runtime_interface import CohortWork, order_longest_first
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
    spill: str | None,
) -> ClientTable | None:
    """Encode the members' start models before the local steps, a block of clients at a time.

    Args:
        cohort: The members.
        states: Table with their states.
        work: Their local steps, learning rates and compression noise.
        put_messages: Receives the indices of some members, their messages and their noise.
        spill: Folder for the returned table; None keeps it in memory.

    Returns:
        The `EarlyMessage` of each member, by its index. None for a large cohort without
        compression, whose clients compute their differences again instead of holding them.
    """
    sim = cohort.sim
    count = len(work.clients)
    sample, _ = sim.messages.upload.sample
    is_uncompressed = isinstance(sample, Dense) and sim.strategy.uplink.lossless
    stores_messages = not (is_uncompressed and is_too_large_to_stack(count, len(sim.start)))
    encode = map_rows(partial(encode_start_model, sim.strategy))
    inputs = (
        expand_broadcast(cohort.build_start_broadcast(lazy=True)),
        _count_shared_steps(work, sim.start),
        work.noise,
    )
    order = order_longest_first(work.steps)
    block_size = sim.once(_choose_block_size)
    table = None
    for first in range(0, count, block_size):
        rows = order[first : first + block_size]
        broadcast, progress, noise = pick_rows(inputs, rows)
        with use_product_precision(sim.objective.precision), torch.no_grad():
            early = encode(states.take(work.clients[rows]), broadcast, progress, noise)
        put_messages(rows, early.message, noise)
        if stores_messages:
            table = table or ClientTable.of(take(early, 0), count)
            table = table.put(rows, tree_map(Tensor.contiguous, early), spill)
    return table


def _count_shared_steps(work: CohortWork, like: Tensor) -> tuple[Tensor, Tensor]:
    """Return each member's steps on the shared parameters, and their summed learning rates, [S]."""
    steps = work.steps - work.personal_steps
    sums = work.rates[:, work.personal_steps :].cumsum(1)
    return like.new_tensor(steps), like.new_tensor(sums[np.arange(len(steps)), steps - 1])


def _choose_block_size(sim: Simulation) -> int:
    """Return how many messages are encoded at once; a user's component may not support vmap."""
    strategy = sim.strategy
    is_custom = find_custom_components(strategy.mixing) or find_custom_components(strategy.uplink)
    return 1 if is_custom else count_rows_per_block(len(sim.start))
