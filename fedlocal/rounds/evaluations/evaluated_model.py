"""Select the global model and the client models that a run evaluates."""

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.evaluations.client_scores import compute_training_losses
from fedlocal.rounds.ranks.group import DistributedPopulation, Ranks
from fedlocal.rounds.run_state import ClientState, RoundPlan, RunState, select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Companion, Strategy, Timing
from fedlocal.slots.mixing.base import is_mean_model_weighted
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rows import LazyRows, SharedRows, accumulate_weighted_sum
from fedlocal.vectors.running_sums import is_too_large_to_stack, split_row_indices
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, is_absent, is_present, take, tree_map


def compute_consensus_model(sim: Simulation, state: RunState) -> Tensor:
    """Return the consensus model [P]: the single model that represents the run in evaluations.

    This is the model of a closing aggregation or the aggregation rule's output model, if there is
    one; otherwise the shared global model, or the weighted mean of the honest clients' models.
    """
    if is_present(state.closing_model):
        return state.closing_model
    output_model = sim.strategy.mixing.consensus(state.server.mixing, state.server.anchor)
    if output_model is not None and not sim.strategy.inner.averages:
        return output_model
    if not can_client_models_differ(sim, state):
        return state.server.anchor[0]
    honest = sim.honest
    size = len(sim.start)
    if isinstance(sim.population, DistributedPopulation) and has_per_client_models(sim):
        return _all_reduce_mean_model(sim, state, sim.population.ranks)
    if not is_too_large_to_stack(len(honest), size):
        models = select_honest_rows(sim, compute_client_models(sim, state))
        return _scale_by_weights(sim, models, honest).mean(0)
    models = compute_client_models_lazily(sim, state)
    parts = (
        (rows, _scale_by_weights(sim, models[honest[rows]], honest[rows]))
        for rows in split_row_indices(len(honest), size)
    )
    return accumulate_weighted_sum(parts, sim.start.new_ones(len(honest))).mean(0)


def _scale_by_weights(sim: Simulation, models: Tensor, clients: IntArray) -> Tensor:
    """Scale the models [S, P] of `clients`, so that their plain mean is the weighted mean."""
    if not is_mean_model_weighted(sim.strategy.mixing):
        return models
    factors = sim.weight_counts[clients] / sim.weight_counts[sim.honest].mean()
    column = torch.as_tensor(factors[:, None], dtype=models.dtype)
    return copy_to_device(column, models.device) * models


def _all_reduce_mean_model(sim: Simulation, state: RunState, ranks: Ranks) -> Tensor:
    """Average the models of all non-Byzantine clients of a distributed run, [P].

    Each rank sums the models of its own clients, and an all-reduce adds up these sums.
    """
    models = sim.population.collect_models(sim, state)
    local_clients = ranks.select_local_clients(sim.honest)
    total = widen_to_float32(torch.zeros_like(sim.start))
    if len(local_clients):
        for rows in split_row_indices(len(local_clients), len(total)):
            ids = local_clients[rows]
            total += _scale_by_weights(sim, models[ids], ids).sum(0, dtype=total.dtype)
    return (ranks.all_reduce_sum(total) / len(sim.honest)).to(sim.start.dtype)


def select_honest_rows(sim: Simulation, rows: Tree) -> Tree:
    """Remove the Byzantine clients' rows from a tree of per-client tensors, each [K, ...]."""
    if not len(sim.byzantine):
        return rows
    return tree_map(lambda t: t[torch.from_numpy(sim.honest).to(t.device)], rows)


def compute_client_models(sim: Simulation, state: RunState) -> Tensor:
    """Return each client's model after the last synchronization, [K, P].

    In an asynchronous run it is the model that each client would read next.
    """
    if sim.strategy.timing is not Timing.ASYNCHRONOUS:
        return sim.population.collect_models(sim, state)
    ids = torch.arange(len(sim.clients), device=sim.start.device)
    return select_global_models(state.server.anchor, ids)


def compute_client_models_lazily(sim: Simulation, state: RunState) -> Tensor | LazyRows:
    """Return the current model of each of the K clients, [K, P], on demand if that saves memory.

    The result is `LazyRows`, which computes a row when it is indexed, if the models are too large
    to stack and can be derived from state in this process. Otherwise it is a tensor.
    """
    strategy = sim.strategy
    count = len(sim.clients)
    anchor = state.server.anchor
    if isinstance(anchor, SharedRows) and not has_per_client_models(sim):
        return LazyRows(np.arange(count), anchor.__getitem__)
    if (
        not isinstance(state.clients, ClientTable)
        or strategy.timing is Timing.ASYNCHRONOUS
        or isinstance(sim.population, DistributedPopulation)
        or not has_per_client_models(sim)
        or not is_too_large_to_stack(count, len(sim.start))
    ):
        return compute_client_models(sim, state)
    # The index by which each client's global model is looked up, [K].
    if strategy.mixing.clients_choose:
        parts = sim.population.collect_personal_parts(sim, state)

        def choose_models(ids: IntArray) -> Tensor:
            client_parts = take(parts, torch.from_numpy(ids))
            return choose_best_model_per_client(
                sim, anchor, plan_evaluation(state, ids), client_parts
            )

        rows = torch.cat([choose_models(ids) for ids in split_row_indices(count, len(sim.start))])
    else:
        rows = torch.from_numpy(np.arange(count)).to(sim.start.device)
    table = state.clients

    def derive_models(ids: IntArray) -> Tensor:
        return derive_client_models(
            strategy, table.take(ids), select_global_models(anchor, rows[ids])
        )

    return LazyRows(np.arange(count), derive_models)


def plan_evaluation(state: RunState, ids: IntArray, request_scores: bool = False) -> RoundPlan:
    """Build a `RoundPlan` in which the clients `ids` receive the model but take no local steps.

    Evaluations between rounds use it. With `request_scores`, the plan asks the clients to reply
    with their metrics on their own test sets.
    """
    return RoundPlan(
        round_index=state.round_index,
        first_step=state.steps,
        invited=ids,
        members=ids,
        steps=np.zeros_like(ids),
        current=np.zeros_like(ids, dtype=bool),
        scores=request_scores,
    )


def derive_client_models(
    strategy: Strategy, states: ClientState, received_models: Tensor
) -> Tensor:
    """Compute the models to evaluate for S clients that have received the models [S, P].

    A client combines its row of `received_models` with its state, as at the start of a round. A
    local optimizer may substitute another model for evaluation, such as an average of its iterates.
    """
    starts = torch.vmap(strategy.mixing.begin)(states.mixing, received_models)[0]
    return torch.vmap(strategy.inner.output)(states.inner, starts)


def derive_personalized_models(
    companion: Companion | None, states: ClientState, received_models: Tensor, parts: LocalParts
) -> tuple[Tensor, LocalParts] | None:
    """Compute the personalized models [S, P] of S clients, with their parts; None without any.

    `received_models` [S, P] are the shared models that the clients would receive, and `parts` the
    personal parameters and buffers of these. The tensors of `states` and `parts` are [S, ...].
    """
    if companion is None:
        return None
    models = torch.vmap(companion.model)(states.companion.state, received_models)
    buffers = states.companion.buffers
    return models, parts if is_absent(buffers) else parts._replace(buffers=buffers)


def can_client_models_differ(sim: Simulation, state: RunState) -> bool:
    """Return whether the clients' models may differ from one global model after aggregation.

    They may if the server holds several models, or if the clients of a synchronous run derive their
    models from their own state.
    """
    is_per_client = sim.strategy.timing is not Timing.ASYNCHRONOUS and has_per_client_models(sim)
    return len(state.server.anchor) > 1 or is_per_client


def has_per_client_models(sim: Simulation) -> bool:
    """Return whether the model to evaluate depends on the client, and not only on the broadcast.

    It does if clients choose among several global models, keep state for the aggregation rule (such
    as a local model), or use an optimizer that averages its iterates.
    """
    mixing = sim.strategy.mixing
    averages = sim.strategy.inner.averages
    return mixing.clients_choose or is_present(mixing.memory(sim.start)) or averages


def choose_best_model_per_client(
    sim: Simulation, global_models: Tensor, plan: RoundPlan, parts: LocalParts
) -> Tensor:
    """Return the index of the global model with the lowest training loss on each client, [S].

    `global_models` [J, P] holds the server's candidates, and ties go to the first. `parts` holds
    the personal parameters and buffers of the plan's members, every tensor [S, ...].
    """
    count = len(plan.members)
    losses = [compute_training_losses(sim, plan, x.expand(count, -1), parts) for x in global_models]
    # A model without a finite loss is the last choice.
    best = np.nan_to_num(np.stack(losses), nan=np.inf).argmin(0)
    return torch.from_numpy(best).to(global_models.device)


def find_model_index(global_models: Tensor, model: Tensor) -> int:
    """Return the index of the first row of `global_models` [J, P] equal to `model`; 0 if none."""
    return int((global_models == model).all(1).int().argmax())
