"""List the settings and tensors that determine the results of a `Strategy` or a `Method`."""

from dataclasses import fields
from typing import Any

from torch import Tensor

from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.objective.network.upcasting import UpcastingForward
from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.extensions.availability import AvailabilityFilter
from fedlocal.rounds.extensions.deadline import DeadlineCutoff
from fedlocal.rounds.extensions.faults import Failures
from fedlocal.rounds.extensions.guard import GuardExtension
from fedlocal.rounds.extensions.order import list_custom_extensions
from fedlocal.rounds.simulation import Simulation

_EXTENSIONS = {
    "faults": Failures,
    "deadline": DeadlineCutoff,
    "guard": GuardExtension,
    "availability": AvailabilityFilter,
}


def get_settings_fixed_on_resume(sim: AnySimulation) -> dict[str, Any]:
    """Return the settings that a resumed run must keep, by name."""
    settings = get_local_training_settings(sim) | {
        "participation": sim.participation,
        "clock": sim.clock,
    }
    if isinstance(sim, MethodSimulation):
        return settings | {"faults": sim.faults, "guard.mode": sim.guard.mode}
    for name, kind in _EXTENSIONS.items():
        settings[name] = getattr(sim.find(kind), "options", None)
    settings["attack"] = getattr(sim.find(ByzantineAttack), "attack", None)
    return settings | {"extensions": list_custom_extensions(sim)}


def get_local_training_settings(sim: AnySimulation) -> dict[str, Any]:
    """Return the local training settings by name, on which server and clients must agree."""
    is_method = isinstance(sim, MethodSimulation)
    settings = _get_method_local_settings(sim) if is_method else _get_strategy_local_settings(sim)
    task = sim.data.task if is_method else sim.objective.task
    loss = sim.loss if is_method else sim.objective.loss
    return settings | {
        # Only the sites have the structured examples that determine the loss.
        "loss": None if sim.origin.is_structured else loss,
        "forward": task.forward if task else None,
        "K": len(sim.clients),
        "seed": sim.seed,
        "batch_order": sim.batch_order,
        "image_scaling": sim.clients.pixels,
    }


def collect_initial_model_parts(sim: AnySimulation) -> dict[str, Any]:
    """Return the initial model's trainable and frozen tensors and its structure, for hashing.

    The keys are readable labels, such as "the initial weights".
    """
    if isinstance(sim, MethodSimulation):
        model = sim.create_model(0) if sim.model is None else sim.model
        tensors = model.state_dict(keep_vars=True)
        state = {f"the tensor {name}": part for name, part in tensors.items()}
        frozen = [name for name, part in model.named_parameters() if not part.requires_grad]
        state["model.frozen"] = frozen
    else:
        model = sim.objective.model
        local_parts = zip(
            ("the personal parameters", "the buffers"), sim.initial_parts, strict=True
        )
        state = {
            "the initial weights": sim.start,
            **{f"the frozen tensor {name}": part for name, part in sim.objective.constants.items()},
            **{name: part for name, part in local_parts if isinstance(part, Tensor)},
            "the model's layers": [(part.names, part.shapes) for part in sim.objective.layout],
        }
    return state | {"model.frozen_dtype": bool(UpcastingForward.find_all(model))}


def _get_strategy_local_settings(sim: Simulation) -> dict[str, Any]:
    """Return the local training settings of a `Strategy`'s run, by name."""
    objective = sim.objective
    return {
        "strategy": sim.strategy,
        "dtype": sim.start.dtype,
        "batch_size": sim.batch_size,
        "augment": objective.augment,
        "model.buffers": sim.buffers,
        "model.personal_steps": sim.personal_steps,
        "model.l2": objective.l2,
        "precision": objective.precision,
        "clip_norm": objective.clip_norm,
        "accumulate": objective.accumulate,
        "privacy": objective.private,
    } | ({"privacy.seed": sim.privacy_key} if type(sim.privacy_key) is int else {})


def _get_method_local_settings(sim: MethodSimulation) -> dict[str, Any]:
    """Return the local training settings of a `fedlocal.Method`'s run, by name."""
    clients = sim.clients
    sizes = list[tuple[int, Any]]()
    # A site's loader has the run's batch size, and the server does not know of it.
    if isinstance(clients, LoaderClients) and clients.here is None:
        sizes = [
            (client, loader.batch_size) for client, loader in enumerate(clients.options) if loader
        ]
    protocol_names = [field.name for field in fields(sim.protocol) if field.compare]
    return {
        "strategy": sim.method,
        "dtype": sim.like.dtype,
        "batch_size": sim.data.batch_size,
        "augment": sim.data.augment,
        "accumulate": sim.data.task.micro_batches,
        "keeps_models": sim.keeps_models,
        "loader_batch_sizes": sizes,
        **{name: getattr(sim.protocol, name) for name in protocol_names},
    }
