"""The global model's named weights in a checkpoint, which may replace the initial weights."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import Tensor, nn

from fedlocal.methods.method import overrides_hook
from fedlocal.methods.packing import Packed, rebuild_packed_value
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.migrations.states import parse_method_state
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_consensus_model,
    has_per_client_models,
)
from fedlocal.rounds.progress import Progress, has_reached_end
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import to_plain
from fedlocal.runs.record.description import digest_values
from fedlocal.runs.record.record import MODEL_CONSTANTS, RunRecord
from fedlocal.runs.record.values import NetworkDescription
from fedlocal.slots import Timing
from fedlocal.vectors.trees import is_present


def collect_strategy_weights(sim: Simulation, state: RunState) -> dict[str, Tensor]:
    """Return the shared parameters and averaged buffers; {} if this process has no global model.

    The parameters are usually views of the server's state, and then take no space in a file.
    """
    if sim.strategy.mixing.exchanges is not None or _needs_remote_models(sim, state):
        return {}
    layout = sim.objective.layout
    named = layout.shared.named(to_plain(compute_consensus_model(sim, state)))
    if is_present(sim.averaged_buffers):
        named |= layout.buffers.named(state.server.buffers)
    return select_state_dict_entries(sim.objective.evaluated, named)


def _needs_remote_models(sim: Simulation, state: RunState) -> bool:
    """Return whether the global model is a mean of models that other processes hold."""
    strategy = sim.strategy
    if type(sim.population) is InProcessPopulation or strategy.timing is Timing.ASYNCHRONOUS:
        return False
    has_consensus = strategy.mixing.consensus(state.server.mixing, state.server.anchor) is not None
    return strategy.inner.averages or (has_per_client_models(sim) and not has_consensus)


def collect_method_weights(model: nn.Module, server_state: Packed) -> dict[str, Tensor]:
    """Return the tensors of `server.model` in a `Method`'s stored state, without the constants."""
    get_tensor = server_state.tensors.__getitem__
    resolvers = {"tensor": get_tensor, "cpu": get_tensor, "constant": lambda name: None}
    # The model is the first of the stored objects.
    values = rebuild_packed_value(
        parse_method_state(server_state.structure)["objects"][0], resolvers
    )
    named = {name: tensor for name, tensor in values["tensors"].items() if tensor is not None}
    return select_state_dict_entries(model, named)


def select_state_dict_entries(model: nn.Module, named: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return values of a model's parameters and buffers under the keys of its `state_dict`.

    A tied weight has several keys, and a buffer that is not persistent has none.
    """
    names = {id(one): name for name, one in (*model.named_parameters(), *model.named_buffers())}
    pairs = (
        (key, names.get(id(one), key)) for key, one in model.state_dict(keep_vars=True).items()
    )
    return {key: named[name] for key, name in pairs if name in named}


def record_model_constants(
    record: RunRecord, sim: AnySimulation, network: NetworkDescription
) -> RunRecord:
    """Return the record with a digest of the parts of the model that no checkpoint holds.

    The digest is "" if the run can never resume with other initial weights: a parameter is frozen,
    or is the base into which adapters are merged.
    """
    if record.is_private:
        return record
    if isinstance(sim, MethodSimulation):
        model = sim.create_model(0) if sim.model is None else sim.model
        has_frozen = not all(one.requires_grad for one in model.parameters())
    else:
        model = sim.objective.model
        frozen = sim.objective.constants.keys() & dict(model.named_parameters())
        has_frozen = bool(frozen or sim.objective.spec.held)
    digest = ""
    if not has_frozen:
        shapes = [(name, [*one.shape]) for name, one in model.named_parameters()]
        if isinstance(sim, MethodSimulation):
            structure = shapes, []
            persistent = model.state_dict()
            buffers = {name: one for name, one in model.named_buffers() if name not in persistent}
            constants = network.arrays | buffers | sim.constants
        else:
            structure = shapes, [part.names for part in sim.objective.layout]
            constants = network.arrays | sim.objective.constants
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

    `stored` is the record of the run that wrote the checkpoint `progress`, and `current` that of
    `sim`, from `record_model_constants`.
    """
    if stored.is_private or current.is_private:
        return "the run is private"
    if progress.state.divergence or has_reached_end(sim, progress.history):
        return "the run has no rounds left"
    if not (digest := current.settings[MODEL_CONSTANTS]):
        return "the checkpoint lacks the frozen weights"
    if stored.settings.get(MODEL_CONSTANTS) != digest:
        return "the model's shapes, or tensors that the checkpoint lacks, may differ"
    if isinstance(sim, MethodSimulation) and sim.keeps_models:
        earliest: Any = progress.best.state if progress.best else progress.state
        if any(state is None for state in earliest.clients):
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
