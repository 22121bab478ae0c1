"""The summary's entry `protocol`: the client optimizer, clipping and weights that a run used.

Reports compare these entries. A value that only the user's code knows is left out.
"""

from typing import Any

from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.slots import Guarantee, InnerOptimiser, Mixing
from fedlocal.slots.correction import Chain, decay_of
from fedlocal.slots.custom import is_shipped_with_fedlocal
from fedlocal.slots.inner import SGD
from fedlocal.slots.inner.around import OptimizerWrapper


def describe_optimization_settings(sim: AnySimulation) -> dict[str, Any]:
    """Return a run's training protocol: client optimizer, clipping and aggregation weights.

    Reports compare these settings between runs. Values that only user code knows are left out.
    """
    if isinstance(sim, MethodSimulation):
        return _describe_method_optimization(sim)
    protocol = _describe_optimizer(sim.strategy.inner)
    for part in Chain(sim.strategy.correction).parts:
        if is_shipped_with_fedlocal(type(part)) and (decay := decay_of(part)):
            protocol["weight_decay"] = protocol.get("weight_decay", 0) + decay
    clipping = {"clip_norm": float(sim.objective.clip_norm or 0)}
    weights = _describe_client_weighting(sim.strategy.mixing, sim.strategy.mixing.reads_losses)
    return protocol | clipping | weights


def _describe_method_optimization(sim: MethodSimulation) -> dict[str, Any]:
    """Return the optimizer, clipping and weighting settings that a `Method` is known to use.

    If `train` is overridden, the optimizer and clipping are included only if a setting requires the
    hook to use `client.optimizer()`. If `aggregate` is overridden, the weights are left out.
    """
    protocol = sim.protocol
    settings = _describe_optimizer(protocol.inner) | {"clip_norm": float(protocol.clip_norm or 0)}
    if overrides_hook(sim.method, "train"):
        # The hook may keep its optimizer between rounds, or build one of its own.
        is_used = any(protocol.list_step_settings())
        settings = {key: value for key, value in settings.items() if is_used and key != "buffers"}
        # Unknown, until `ParameterGroupRecorder` has seen a step.
        settings["parameter_groups"] = None
    return settings | (
        {} if overrides_hook(sim.method, "aggregate") else {"weights": protocol.weights}
    )


def _describe_optimizer(client_optimizer: InnerOptimiser) -> dict[str, Any]:
    """Return a client optimizer's name and, if it is built in, hyperparameters such as momentum."""
    if not is_shipped_with_fedlocal(type(client_optimizer)):
        return {"optimizer": type(client_optimizer).__name__}
    if isinstance(client_optimizer, OptimizerWrapper):
        return _describe_optimizer(client_optimizer.inner)
    name = (
        "SGD"
        if isinstance(client_optimizer, SGD)
        else type(client_optimizer).__name__.removeprefix("Layered")
    )
    is_grouped = getattr(client_optimizer, "decayed", "") == "matrices" and getattr(
        client_optimizer, "weight_decay", 0
    )
    return {
        "optimizer": name,
        "parameter_groups": ["weight_decay=0"] if is_grouped else [],
        "momentum": float(getattr(client_optimizer, "momentum", 0)),
        "nesterov": bool(getattr(client_optimizer, "nesterov", False)),
        "betas": [*map(float, getattr(client_optimizer, "betas", ()))],
        "weight_decay": float(getattr(client_optimizer, "weight_decay", 0)),
        "buffers": getattr(client_optimizer, "buffers", None),
    }


def _describe_client_weighting(mixing: Mixing, reads_losses: bool) -> dict[str, str]:
    """Return how the aggregation rule `mixing` weights clients, as {"weights": name}.

    The name is "examples", "batch_size" or "uniform"; any other or unknown weighting gives {}.
    `reads_losses` says that the strategy uses the clients' losses, which rules out "uniform".
    """
    if not is_shipped_with_fedlocal(type(mixing)):
        return {}
    if (weights := getattr(mixing, "weights", "")) in ("examples", "batch_size"):
        return {"weights": weights}
    has_special_weights = reads_losses or Guarantee.EQUAL_WEIGHTS in mixing.breaks
    is_plain = hasattr(mixing, "weights") or type(mixing).weigh is Mixing.weigh
    return {"weights": "uniform"} if is_plain and not has_special_weights else {}
