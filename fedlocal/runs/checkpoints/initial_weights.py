"""Decide whether a checkpoint can replace the initial weights of the model that resumes it."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import nn

from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.progress import Progress, has_reached_end
from fedlocal.runs.record.description import digest_values
from fedlocal.runs.record.layers import NetworkDescription
from fedlocal.runs.record.record import MODEL_CONSTANTS, RunRecord


def record_model_constants(
    record: RunRecord, sim: AnySimulation, network: NetworkDescription
) -> RunRecord:
    """Return the record with a digest of the parts of the model that no checkpoint holds.

    The digest is "" if the run can never resume with other initial weights.
    """
    if record.is_private:
        return record
    model = _get_initial_model(sim)
    digest = ""
    if not _has_frozen_weights(sim, model):
        shapes = [(name, [*one.shape]) for name, one in model.named_parameters()]
        layout = None if isinstance(sim, MethodSimulation) else sim.objective.layout
        structure = shapes, [part.names for part in layout or ()]
        constants = _collect_constants(sim, model, network)
        # NumPy cannot read every kind of tensor.
        with suppress(TypeError, RuntimeError):
            digest = digest_values(constants | {"the structure": repr(structure)})
    return replace(record, settings=record.settings | {MODEL_CONSTANTS: digest})


def find_obstacle_to_other_weights(
    sim: AnySimulation,
    progress: Progress,
    stored: RunRecord,
    current: RunRecord,
) -> str:
    """Return why a run cannot resume with other initial weights; "" if it can.

    Args:
        sim: The run with the other weights.
        progress: The content of the checkpoint.
        stored: Record of the run that wrote the checkpoint.
        current: Record of `sim`, from `record_model_constants`.
    """
    if stored.is_private or current.is_private:
        return "the run is private"
    if progress.state.divergence or has_reached_end(sim, progress.history):
        return "the run has no rounds left"
    if not (digest := current.settings[MODEL_CONSTANTS]):
        return "the checkpoint lacks the frozen weights"
    if stored.settings.get(MODEL_CONSTANTS) != digest:
        return "the model's shapes, or tensors that the checkpoint lacks, may differ"
    if _lacks_client_models(sim, progress):
        return "the checkpoint lacks the models of clients that have not trained yet"
    return ""


def describe_use_of_other_weights(sim: AnySimulation) -> str:
    """Return a sentence on hooks that may still read the initial weights; "" without any."""
    hooks = "setup_client", "broadcast", "train", "aggregate"
    if not (isinstance(sim, MethodSimulation) and overrides_hook(sim.method, *hooks)):
        return ""
    return (
        ". The results change if your hooks use the initial weights, as those of new_model() or of"
        " a layer that train does not load"
    )


def _get_initial_model(sim: AnySimulation) -> nn.Module:
    if not isinstance(sim, MethodSimulation):
        return sim.objective.model
    return sim.create_model(0) if sim.model is None else sim.model


def _has_frozen_weights(sim: AnySimulation, model: nn.Module) -> bool:
    """Return whether a parameter is frozen, or is the base into which adapters are merged."""
    if isinstance(sim, MethodSimulation):
        return not all(one.requires_grad for one in model.parameters())
    frozen = sim.objective.constants.keys() & dict(model.named_parameters())
    return bool(frozen or sim.objective.spec.held)


def _collect_constants(
    sim: AnySimulation, model: nn.Module, network: NetworkDescription
) -> dict[str, Any]:
    """Return the model's tensors and arrays that a checkpoint may omit, by name."""
    if not isinstance(sim, MethodSimulation):
        return network.arrays | sim.objective.constants
    persistent = model.state_dict()
    buffers = {name: one for name, one in model.named_buffers() if name not in persistent}
    return network.arrays | buffers | sim.constants


def _lacks_client_models(sim: AnySimulation, progress: Progress) -> bool:
    """Return whether a `Method`'s client keeps a model that only the initial weights can give."""
    if not (isinstance(sim, MethodSimulation) and sim.keeps_models):
        return False
    earliest: Any = progress.best.state if progress.best else progress.state
    return any(state is None for state in earliest.clients)
