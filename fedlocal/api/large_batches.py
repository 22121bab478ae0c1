"""Keep large batches within memory: by smaller groups of clients, or by micro-batches of tokens."""

from dataclasses import replace
from typing import Any

import torch

from fedlocal.data.clients.batches import BatchSize
from fedlocal.data.clients.clients import Clients
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective import Objective
from fedlocal.objective.checks.accumulation_check import explain_inexact_accumulation
from fedlocal.objective.checks.dry_run import (
    compute_gradient_check_batch_limit,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.steps.batch_reader import is_standard_cross_entropy
from fedlocal.objective.steps.micro_batches import needs_micro_batches
from fedlocal.rounds.extensions.columns import GRADIENT_COLUMNS, Diagnostics
from fedlocal.rounds.interfaces import FULL_BATCH_CHUNK_SIZE
from fedlocal.rounds.simulation import Simulation
from fedlocal.runtime import Distributed, Loop, Vmapped
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# A micro-batch has at most this many tokens and this many logits.
_MAX_TOKENS = 1 << 16
_MAX_LOGITS = 1 << 26
# A step holds the logits and their gradient, in float32 or a wider type.
_BYTES_PER_LOGIT = 8
_TRIAL_WINDOWS = 4
# Input bytes per step at or above which clients train in smaller groups.
_LARGE_INPUT_BYTES = 1 << 20


def limit_vmap_for_large_image_batches(
    runtime: Any, objective: Objective, clients: Clients, batch_size: BatchSize
) -> Any:
    """Return a runtime that trains fewer clients at once if their image batches are large.

    If one client's batch has at least 1 MiB of float32 images, a vmapped runtime with
    `executor="auto"` is set to train clients one at a time on a CPU, where that is faster, and in
    chunks on a GPU. Otherwise a short run of a small model would hold many clients' images at once.
    In all other cases the runtime is unchanged.
    """
    batch_numel = int(clients.widths(batch_size or None).max()) * objective.x.shape[1:].numel()
    if objective.x.dim() < 4 or 4 * batch_numel < _LARGE_INPUT_BYTES:
        return runtime
    if isinstance(runtime, Distributed):
        return replace(
            runtime,
            inner=limit_vmap_for_large_image_batches(runtime.inner, objective, clients, batch_size),
        )
    if type(runtime) is not Vmapped or runtime.executor != "auto":
        return runtime
    return replace(runtime, executor="sequential" if objective.x.is_cpu else "chunked")


def split_oversized_text_batches(sim: Simulation) -> Simulation:
    """Return the run with gradient accumulation if its full batches of text are too large.

    This concerns language-model runs that take all token sequences of a client as one batch, for
    `batch_size=0` or a full gradient. If such a batch cannot be split into micro-batches, a warning
    is logged. Other runs are returned unchanged.

    Raises:
        ValueError: Such a batch cannot be split, and its logits do not fit into memory.
    """
    objective = sim.objective
    if not isinstance(objective.y, LazyWindows) or objective.private or objective.trimming:
        return sim
    context = objective.y.shape[1]
    vocabulary = int(objective.y.max()) + 1
    micro_batch_size = max(1, min(_MAX_TOKENS, _MAX_LOGITS // vocabulary) // context)
    windows = int(sim.clients.sizes.max())
    if not needs_micro_batches(windows, micro_batch_size):
        return sim
    if not (
        cause := _find_large_batch_cause(
            sim, needs_micro_batches(FULL_BATCH_CHUNK_SIZE, micro_batch_size)
        )
    ):
        return sim
    if not (reason := _find_micro_batching_obstacle(sim)):
        return replace(sim, objective=replace(objective, micro_batch=micro_batch_size))
    logit_bytes = _BYTES_PER_LOGIT * windows * context * vocabulary
    message = (
        f"{cause} takes all {windows:,} windows of a client as one batch, which may not fit into"
        f" memory: its logits need {logit_bytes / 1e9:.3g} GB, and its activations can need many"
        f" times that. The batch is not split into micro-batches: {reason}"
    )
    # A custom loss may do without logits.
    if (
        sim.start.is_cpu
        and is_standard_cross_entropy(objective.loss)
        and logit_bytes > read_available_memory()
    ):
        raise ValueError(f"{message}. Set a smaller dataset.max_tokens")
    log.warning("%s", message)
    return sim


def _find_large_batch_cause(sim: Simulation, has_large_chunks: bool) -> str:
    """Return why a language-model run would compute an oversized batch; "" if it would not.

    Args:
        sim: A run whose largest client has too many token sequences for one forward pass.
        has_large_chunks: Whether even the fixed-size chunks, in which a gradient over all of a
            client's examples is normally computed, have too many sequences.

    Returns:
        "batch_size=0" or "a full gradient", for a message to the user, or "".
    """
    if sim.batch_size is None:
        return "batch_size=0"
    strategy = sim.strategy
    diagnostics = sim.find(Diagnostics)
    measures_gradients = diagnostics is not None and not GRADIENT_COLUMNS.isdisjoint(
        diagnostics.names
    )
    if not (
        strategy.reads_all_data or strategy.correction.needs_gradient_exchange or measures_gradients
    ):
        return ""
    is_random_in_training, _ = sim.objective.random
    # The conditions under which `build_chunked_full_batch` makes a single part.
    is_one_part = isinstance(sim.runtime, Loop) or is_random_in_training
    return "a full gradient" if has_large_chunks or is_one_part or not sim.can_pad else ""


def _find_micro_batching_obstacle(sim: Simulation) -> str:
    """Return why a batch cannot be split into micro-batches; "" if it can."""
    objective = sim.objective
    if objective.task is not None:
        return "forward gets whole batches"
    if objective.accumulate > 1:
        return ""
    _, is_random_in_eval = objective.random
    # A trial on a few windows cannot show that a custom loss is a mean: it may skip a rare token.
    if not is_standard_cross_entropy(objective.loss) or is_random_in_eval:
        return (
            "if the loss is a mean over targets, set accumulate=2 to allow any number of"
            " micro-batches"
        )
    rows = torch.arange(_TRIAL_WINDOWS, device=sim.start.device) % len(objective.y)
    return run_check_or_skip_on_oom(
        "that micro-batches give the gradient of the whole batch; this is assumed",
        lambda size: explain_inexact_accumulation(
            objective, sim.start, sim.initial_parts, rows[:size]
        ),
        min(_TRIAL_WINDOWS, compute_gradient_check_batch_limit(int(sim.widths.max()))),
        least=2,
        fallback="",
    )
