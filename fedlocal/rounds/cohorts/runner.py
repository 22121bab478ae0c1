"""Build the runner that trains the cohorts of a run."""

from collections.abc import Callable
from dataclasses import replace
from math import ceil
from typing import TYPE_CHECKING

import numpy as np

from fedlocal.objective import Objective, padding_is_exact
from fedlocal.objective.gradients import Gradients
from fedlocal.objective.network.memory_options import describe_memory_options
from fedlocal.objective.steps.batch_reader import add_fixed_length_trimming
from fedlocal.rounds.client.client import Client
from fedlocal.rounds.client.component_watch import needs_mutation_monitor
from fedlocal.rounds.interfaces import FULL_BATCH_CHUNK_SIZE, Runner, RunSize
from fedlocal.utils.machine.memory import (
    LARGEST_BLOCK_BYTES,
    are_huge_pages_requested,
    read_available_memory,
    retain_freed_memory,
    retain_large_freed_blocks,
)
from fedlocal.vectors.trees import leaves

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation


def build_runner(sim: Simulation) -> Runner:
    """Build the `Runner`, which executes the local training of each round's clients.

    As a side effect, malloc is configured to keep freed memory for reuse in later rounds.
    """
    _tune_allocator(sim)
    gradients = _build_gradient_functions(sim)
    run_size = _estimate_run_size(sim)
    return sim.runtime.runner(_build_client(sim, gradients), run_size, sim.tracing)


def _tune_allocator(sim: Simulation) -> None:
    """Make malloc keep freed memory for reuse in later rounds."""
    retain_freed_memory()
    if sim.start.is_cpu:
        tune_malloc_for_large_models(
            sim.start.nbytes,
            ceil(sim.participation * len(sim.clients)),
            lambda: len(sim.clients) * sum(one.nbytes for one in leaves(sim.init_client_state())),
        )


def _build_gradient_functions(sim: Simulation) -> Gradients:
    """Build the gradient functions that the clients' local steps call."""
    objective = _select_client_objective(sim)
    # A trace would merge repeated computations, and so keep their results in memory.
    saves_memory = describe_memory_options(objective.model)
    sequential_reason = (
        objective.sequential_reason
        or objective.long_trace_reason
        or saves_memory
        or objective.writes.sequential_reason
    )
    gradients = Gradients(
        objective.step,
        objective.gradient,
        objective.precision,
        pads=lambda: sim.can_pad,
        sequential_reason=sequential_reason,
        in_context=objective.in_context is not None,
        targets=objective.counted_targets,
    )
    return add_fixed_length_trimming(gradients, objective.trimming, objective.y)


def _estimate_run_size(sim: Simulation) -> RunSize:
    """Estimate the run's local steps, cohort size and batch size from its configuration."""
    period = sim.strategy.period
    steps = ceil(period.steps(period.init(), 0, sim.epochs).mean())
    members = ceil(sim.participation * len(sim.clients))
    # A process may hold no client.
    batch = int(sim.widths[sim.clients.present].max(initial=1))
    return RunSize(steps=sim.rounds * steps, clients=members, round_steps=steps, batch=batch)


def _build_client(sim: Simulation, gradients: Gradients) -> Client:
    """Build the `Client`, which implements the client side of a round."""
    if not needs_mutation_monitor(sim.strategy):
        return Client(sim.strategy, gradients, sim.personal, sim.personal_steps)
    # The formats come from a trial of a client's round, which shows state on `self`.
    _ = sim.messages
    return Client(sim.strategy, gradients, sim.personal, sim.personal_steps, watch=sim.watch)


def _select_client_objective(sim: Simulation) -> Objective:
    """Return the objective (model, loss and gradient clipping) with which clients train.

    This is the run's objective. If clients upload gradients instead of models, its clipping is
    turned off, because the server clips the mean gradient.

    Raises:
        ValueError: The server clips, but clients also train personal parameters or personalized
            models, whose gradients would stay unclipped.
    """
    norm = sim.objective.clip_norm
    if norm is None or not sim.strategy.sends_gradients:
        return sim.objective
    if sim.personal is not None or sim.strategy.companion is not None:
        raise ValueError(
            f"clip_norm={norm:g} clips the mean gradient of this method, which does not"
            " include personal parameters or personalized models (companion); leave one of the"
            " two out"
        )
    return replace(sim.objective, clip_norm=None)


def tune_malloc_for_large_models(
    model_bytes: int, cohort_size: int, count_state_bytes: Callable[[], int]
) -> None:
    """Make malloc keep large freed blocks for reuse, which is faster, if memory is plentiful.

    This applies only to large models without huge pages, and only if more than twice a round's
    estimated peak memory is available.

    Args:
        model_bytes: Size of the model's shared parameters.
        cohort_size: Number of clients per round.
        count_state_bytes: Returns the total size of all clients' states; called only if needed.
    """
    # Kept blocks fragment the heap, and save little time where fresh pages are huge.
    if model_bytes <= LARGEST_BLOCK_BYTES or are_huge_pages_requested():
        return
    if read_available_memory() > 2 * estimate_round_bytes(
        model_bytes, cohort_size, count_state_bytes()
    ):
        retain_large_freed_blocks()


def estimate_round_bytes(model_bytes: int, cohort_size: int, state_bytes: int) -> int:
    """Estimate the peak memory, in bytes, of a round in which `cohort_size` clients train.

    `model_bytes` is the size of one model, and `state_bytes` the total size of all client states.
    """
    # The server and one client, a stack of the updates with its copies, old and new states.
    return (30 + 3 * cohort_size) * model_bytes + 2 * state_bytes


def can_pad_batches(sim: Simulation) -> bool:
    """Return whether mini-batches can be padded to one size without changing their gradients."""
    chunks = [chunk for k in sim.clients.present for chunk in sim.clients.chunks[k]]
    examples = np.concatenate(chunks)
    return padding_is_exact(
        sim.objective, sim.start, sim.initial_parts, _list_batch_sizes(sim), examples
    )


def _list_batch_sizes(sim: Simulation) -> list[int]:
    """Return the distinct sizes of the run's mini-batches and full-batch gradient chunks."""
    sizes = sim.widths[sim.clients.present]
    strategy = sim.strategy
    exchanges_gradients = strategy.correction.needs_gradient_exchange
    measures_gradients = any(each.takes_full_gradients for each in sim.extensions)
    if strategy.reads_all_data or exchanges_gradients or measures_gradients:
        chunk_sizes = np.minimum(sim.clients.sizes[sim.clients.present], FULL_BATCH_CHUNK_SIZE)
        sizes = np.concatenate([sizes, chunk_sizes])
    return np.unique(sizes).tolist()
