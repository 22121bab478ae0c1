"""Entries of a result's summary: its sites, its devices and the protocol of its training.

The summary's entry `protocol`: the client optimizer, clipping and weights that a run used.

Reports compare these entries. A value that only the user's code knows is left out.
"""

import re
from collections import Counter
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_device
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_client_models_lazily,
    has_per_client_models,
)
from fedlocal.rounds.interfaces import SitePopulation
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.result import Result
from fedlocal.slots import Guarantee, InnerOptimiser, Mixing
from fedlocal.slots.component import is_shipped_with_fedlocal
from fedlocal.slots.correction import Chain, decay_of
from fedlocal.slots.inner import SGD
from fedlocal.slots.inner.wrappers import OptimizerWrapper
from fedlocal.utils.machine.device import describe_device
from fedlocal.vectors.rows import LazyRows

# Matches what `describe_devices` returns for a run with nodes.
NODE_DEVICES_PATTERN = re.compile(r"\bdevice [^;]+; nodes: .+")


class _RemoteClientParams(LazyRows):
    """The parameters of remote clients, [K, P]; all are fetched when the first row is read."""


def get_lazy_client_params(sim: Simulation, state: RunState) -> Tensor | LazyRows:
    """Return each client's parameters, [K, P]; remote ones are fetched only when they are read."""
    if not (isinstance(sim.population, SitePopulation) and has_per_client_models(sim)):
        return compute_client_models_lazily(sim, state)
    fetch = cache(partial(compute_client_models_lazily, sim, state))
    return _RemoteClientParams(np.arange(len(sim.clients)), lambda ids: fetch()[ids])


def fetch_remote_client_params(result: Result) -> Result:
    """Download a result's lazily loaded remote client parameters now, and return the result.

    A result that is built during a run needs this, because remote clients keep no earlier state.
    """
    rows = vars(result)["client_params"]
    if isinstance(rows, _RemoteClientParams):
        vars(result)["client_params"] = rows[:]
    return result


def get_client_sites(sim: AnySimulation) -> tuple[str, ...] | None:
    """Return the name of the remote machine (site) that hosts each client.

    Returns None if there are no named sites, or if their names only repeat the clients' names.
    """
    names = (
        sim.population.get_site_names(sim) if isinstance(sim.population, SitePopulation) else None
    )
    return None if names == sim.clients.names else names


def summarize_sites(sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
    """Return the run summary's entries about remote client machines; {} for in-process clients."""
    return (
        sim.population.summarize_sites(sim, ledger)
        if isinstance(sim.population, SitePopulation)
        else {}
    )


def get_node_devices(sim: AnySimulation) -> tuple[str, ...]:
    """Return each Flower node's device, ordered by partition id; () for in-process clients."""
    return sim.population.node_devices if isinstance(sim.population, SitePopulation) else ()


def describe_devices(sim: AnySimulation, planned: Sequence[torch.device] = ()) -> str:
    """Describe the compute devices of the server and of any client processes (nodes).

    An example is "device cpu; nodes: 2 on cuda:0 (NVIDIA A100), 1 on cpu". Until the nodes have
    reported their devices, the text has the `planned` ones.
    """
    server = f"device {describe_device(get_device(sim))}"
    names = get_node_devices(sim) or map(describe_device, planned)
    nodes = ", ".join(f"{count} on {name}" for name, count in Counter(names).items())
    return f"{server}; nodes: {nodes}" if nodes else server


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
