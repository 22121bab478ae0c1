"""Name the corrections that may change a stored run of a `fedlocal.Method` when it resumes."""

from collections.abc import Iterator
from inspect import getsource
from math import isfinite
from typing import Any

from fedlocal._compat.later_fields import list_restored_fields
from fedlocal.methods.method import overrides
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints.data_corrections import list_changed_batches
from fedlocal.utils.formats import parse_release

_CORRECTED_IN = (0, 7)


def describe_corrections(sim: MethodSimulation, version: str | None, done: int) -> list[str]:
    """Return the warnings about bugs that may have affected `done` rounds under `version`."""
    if version is None or parse_release(version) >= _CORRECTED_IN or done >= sim.rounds:
        return []
    faults = "; ".join(_list_faults(sim))
    warning = (
        f"may change after round {done}, because versions before 0.7 had these faults: {faults}. If"
        " one applies to your method, run it again in a new folder"
    )
    return [warning] if faults else []


def describe_lost_best(sim: MethodSimulation, stored: Progress) -> list[str]:
    """Return a warning if the stored best round was chosen in the opposite direction."""
    if sim.keep_best is None or stored.best is None:
        return []
    column, mode = sim.keep_best
    values = [x for row in stored.history if (x := row.get(column)) is not None and isfinite(x)]
    if not values or stored.best.value == (max if mode == "max" else min)(values):
        return []
    return [
        f"did not keep the round with the best {column} up to round {len(stored.history)}; only"
        " later rounds can replace the kept one, so run it again in a new folder"
    ]


def _list_faults(sim: MethodSimulation) -> Iterator[str]:
    yield from list_changed_batches(sim)
    yield from (f"the field {name} was ignored" for name in list_restored_fields(sim.data.augment))
    model = sim.create_model(0) if sim.model is None else sim.model
    classes = {kind for layer in model.modules() for kind in type(layer).__mro__}
    if overrides(sim.method, "train") or any(map(_mentions_autocast, classes)):
        yield "steps under torch.autocast used the weights of the round's start"
    if any(one.is_floating_point() and one.itemsize < 4 for one in model.parameters()):
        yield "means and losses of a 16-bit model were computed in 16 bits"
    if overrides(sim.method, "setup_client", "setup_server"):
        yield "changes that a setup hook made to the model were undone"
    if overrides(sim.method, "setup_client", "setup_server", "train", "aggregate"):
        yield "a state lost shared tensors, gradients and all that a state_dict omits"


def _mentions_autocast(kind: Any) -> bool:
    """Return whether a class of layers may use autocast; True if its source is unavailable."""
    if "forward" not in vars(kind) or kind.__module__.startswith("torch.nn."):
        return False
    try:
        return "autocast" in getsource(kind)
    except (OSError, TypeError):
        return True
