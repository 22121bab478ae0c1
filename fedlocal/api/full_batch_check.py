"""Refuse full batches and full gradients of token windows that cannot fit into memory."""

from math import ceil
from typing import Any

from fedlocal.data.clients import Clients
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective.target_weights import is_mean_over_tokens
from fedlocal.rounds.extensions.diagnostics import OF_GRADIENTS, Diagnostics
from fedlocal.rounds.simulation import Simulation
from fedlocal.runtime.loop import Loop
from fedlocal.utils.memory import free_memory

# A step holds the scores and their gradient, in float32 or a wider type.
_SCORE_BYTES = 8
_ADVICE = "a larger accumulate, or a smaller dataset.max_tokens"


def check_full_batches(clients: Clients, loss: Any, accumulate: int) -> None:
    """Raise ValueError if a step on the CPU with `batch_size=0` is sure not to fit."""
    if shortage := _shortage(clients, loss, accumulate):
        raise ValueError(f"batch_size=0 takes {shortage}; give a batch_size such as 32, {_ADVICE}")


def check_full_gradients(sim: Simulation) -> None:
    """Raise ValueError if a full gradient on the CPU is one batch, which is sure not to fit."""
    objective = sim.objective
    if not sim.start.is_cpu or not _takes_full_gradients(sim):
        return
    if not (shortage := _shortage(sim.clients, objective.loss, objective.accumulate)):
        return
    # The conditions under which `full_batch` makes a single part.
    if isinstance(sim.runtime, Loop) or objective.random[0] or not sim.pads:
        raise ValueError(
            f"a full gradient takes {shortage}; give runtime=vmapped with the default loss and a"
            f" model without dropout, which uses gradient accumulation, {_ADVICE}"
        )


def _takes_full_gradients(sim: Simulation) -> bool:
    strategy, diagnostics = sim.strategy, sim.find(Diagnostics)
    measured = diagnostics is not None and not OF_GRADIENTS.isdisjoint(diagnostics.names)
    return strategy.reads_all_data or strategy.correction.needs_gradient_exchange or measured


def _shortage(clients: Clients, loss: Any, accumulate: int) -> str:
    """Return why the largest client's windows are too many for one batch; "" if they may fit."""
    targets = clients.y
    if not isinstance(targets, LazyWindows) or not is_mean_over_tokens(loss, targets):
        return ""
    windows = int(clients.sizes.max())
    scores = ceil(windows / accumulate) * targets.shape[1] * (int(targets.max()) + 1)
    if (needed := _SCORE_BYTES * scores) <= (free := free_memory()):
        return ""
    return (
        f"all {windows:,} windows of a client as one batch, whose logits need at least"
        f" {needed / 1000000000.0:.3g} GB, and {free / 1000000000.0:.3g} GB are free"
    )
