"""Check that the hooks of a `fedlocal.Method` use the settings that the run was given."""

from collections.abc import Collection
from inspect import signature

from fedlocal.methods.errors import MethodError
from fedlocal.methods.logs import AVERAGED, READ_RATE, STEPPED
from fedlocal.methods.simulation import MethodSimulation

# Settings of the local steps that a method may have for itself, and how the steps get them.
_REMEDIES = {
    "momentum": "rename it, and give strategy.momentum or simulate(inner=)",
    "nesterov": "rename it, and give strategy.nesterov or simulate(inner=)",
    "weight_decay": "rename it, and give strategy.weight_decay or simulate(inner=)",
    "clip_norm": "give the run's clip_norm",
}


def check_settings_used(sim: MethodSimulation, facts: Collection[str]) -> None:
    """Raise MethodError for all settings that a round with these `FACTS` has ignored."""
    protocol, faults = sim.protocol, list[str]()
    unused = [] if STEPPED in facts else [*protocol.list_step_settings()]
    if protocol.rate is not None and STEPPED not in facts and READ_RATE not in facts:
        unused.append(f"rate={protocol.rate}")
    if unused:
        faults.append(
            f"{', '.join(unused)} had no effect: take the steps of train with"
            " optimizer = client.optimizer()"
            + ", or read client.lr"
            * unused[0].startswith("rate=")
        )
    if protocol.weights != "examples" and AVERAGED not in facts:
        faults.append(
            f"strategy.weights={protocol.weights} had no effect: call super().aggregate(), or give"
            " the class a field weights that its aggregate reads"
        )
    if faults:
        raise MethodError(f"{type(sim.method).__name__}, first round: {'; '.join(faults)}")


def warn_of_own_settings(sim: MethodSimulation, facts: Collection[str]) -> None:
    """Warn of the method's own settings that the run's optimizer or mean does not get."""
    method, protocol = sim.method, sim.protocol
    arguments = signature(type(method)).parameters
    for name, remedy in _REMEDIES.items() if STEPPED in facts else ():
        # A constructor may keep its argument under another name.
        value = protocol.taken.get(name, getattr(method, name, name in arguments))
        if isinstance(value, int | float) and value and value != protocol.get_step_setting(name):
            sim.hooks.warn_once(
                name,
                f"{name} is a setting of this class, so the local steps of client.optimizer() and"
                f" of the default train do not get its value; if they should, {remedy}",
            )
    if AVERAGED in facts and protocol.taken.get("weights") in ("uniform", "batch_size"):
        sim.hooks.warn_once(
            "weights",
            "weights is a setting of this class, so the default aggregate does not get its value,"
            " and weights the clients by their examples",
        )
