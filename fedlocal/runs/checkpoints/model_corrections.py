"""Resume a run whose model versions before 0.7 computed wrongly: correct it, and warn."""

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from fedlocal._compat.later_fields import list_restored_fields
from fedlocal.objective.checks.access_log import find_storage, list_storages, updates_statistics
from fedlocal.objective.checks.dry_run import DryRun, deep_copy
from fedlocal.objective.checks.trial_examples import choose_trial_sizes
from fedlocal.objective.checks.trial_memory import run_check
from fedlocal.objective.gradients import Batch
from fedlocal.objective.network.writes import are_identical, get_writes
from fedlocal.objective.widening import widen_to_float32
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.late_buffers import add_late_buffers
from fedlocal.utils.formats import parse_release
from fedlocal.utils.torch_private import OperationMode

_CORRECTED_IN = (0, 7)


def correct_progress(
    sim: Simulation, progress: Progress, version: str | None
) -> tuple[Progress, list[str]]:
    """Return the progress in the present layout, and a warning for each fault that affected it.

    Args:
        sim: The run.
        progress: Progress of its checkpoint, or its start.
        version: Version that wrote the checkpoint or began the run's sweep, or None.
    """
    state = progress.state
    best = progress.best
    if version is None or parse_release(version) >= _CORRECTED_IN:
        return progress, []
    done = state.round_index
    change = f"changes after round {done}" if done else "differs from earlier jobs"
    is_eager = any(one in progress.executor for one in ("run eagerly", "one client after another"))
    faults = list[str]()
    if parse_release(version) != (0, 5) and "legacy fields" not in state.extensions:
        ignored = list_restored_fields((sim.strategy, sim.objective.augment))
        faults += [f"the field {name} was ignored" for name in ignored]
    if not sim.objective.task and isinstance(state.server, ServerState):
        objective = sim.objective
        batch = int(sim.widths.max())
        sizes = choose_trial_sizes(
            objective.model, objective.loss, batch, objective.accumulate, False
        )
        faults += run_check(
            "for faults of versions before 0.7",
            lambda size: [*_find_faults(sim, size, was_traced=not is_eager)],
            sizes.gradient,
            sizes.least,
            fallback=(),
        )
        best = best and best._replace(state=add_late_buffers(sim, best.state))
        progress = progress._replace(state=add_late_buffers(sim, state), best=best)
    return progress, [
        f"{change}, because a fault of versions before 0.7 is corrected from round {done + 1} on:"
        f" {fault}; run again in a new folder to correct all rounds"
        for fault in faults
    ]


def _find_faults(sim: Simulation, size: int, was_traced: bool) -> Iterator[str]:
    objective = sim.objective
    writes = get_writes(sim.objective.model)
    model = deep_copy(objective.model)
    count = min(len(objective.x), size)
    examples = objective.examples(Batch(torch.arange(count, device=sim.start.device)))
    buffers = {name: model.get_buffer(name) for name in writes.buffers}
    storages = {name: find_storage(one) for name, one in buffers.items()}
    log = _NormalizationLog()
    with log if was_traced and buffers else nullcontext():
        output, loss, _ = DryRun(model, objective.loss, *examples).trial()
    faults = {
        "the buffer {} was treated as constant": writes.late_buffers,
        "writes of the backward pass to the buffer {} were lost": writes.backward_buffers,
        "writes to the parameter {} could be lost": writes.parameters,
        "the attribute {} did not change in every step of every client": writes.attributes,
    }
    if was_traced:
        lost = log.list_lost(loss)
        faults["traced steps lost assignments to {}.data"] = tuple(
            name for name, one in buffers.items() if find_storage(one) is not storages[name]
        )
        faults["traced steps skipped unused or repeated BatchNorm calls that update {}"] = tuple(
            name for name, one in buffers.items() if any(one is mean for mean in lost)
        )
    yield from (text.format(names[0]) for text, names in faults.items() if names)
    if widen_to_float32(output) is not output or widen_to_float32(sim.start) is not sim.start:
        yield "losses, metrics and sums were computed in 16 bits"


class _NormalizationLog(OperationMode):
    """Follows the outputs of the BatchNorm calls that update running statistics."""

    def __init__(self) -> None:
        super().__init__()
        # The input and the running mean of each call.
        self._calls: list[tuple[Tensor, Tensor]] = []
        # Indices of the calls from which the values of each storage derive.
        self._sources = WeakKeyDictionary[Any, set[int]]()

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        sources = {call for one in list_storages(args) for call in self._sources.get(one, ())}
        if updates_statistics(operation, args):
            sources.add(len(self._calls))
            self._calls.append((args[0], args[3]))
        result = operation(*args, **(kwargs or {}))
        self._sources.update(dict.fromkeys(list_storages(result), sources))
        return result

    def list_lost(self, loss: Tensor) -> list[Tensor]:
        """Return the running means of calls that the loss does not use, or that repeat a call."""
        return [
            mean
            for at, (inputs, mean) in enumerate(self._calls)
            if at not in self._sources[find_storage(loss)]
            or any(m is mean and are_identical(x, inputs) for x, m in self._calls[:at])
        ]
