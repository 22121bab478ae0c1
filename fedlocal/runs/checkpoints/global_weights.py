"""The named weights of the global model, which a checkpoint stores for readers without the run."""

from collections.abc import Mapping

from torch import Tensor, nn

from fedlocal.methods.packing import Packed, rebuild_packed_value
from fedlocal.migrations.states import parse_method_state
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_consensus_model,
    has_per_client_models,
)
from fedlocal.rounds.population import InProcessPopulation
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import to_plain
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
