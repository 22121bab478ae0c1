"""Collect the gradients that some corrections need from the clients before the local steps."""

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.cohort import restrict_plan_members
from fedlocal.rounds.extensions.guard import SKIPPING_MODES, describe_bad_updates, get_guard
from fedlocal.rounds.memory_needs import list_individual_update_readers
from fedlocal.rounds.population import InProcessPopulation, iterate_member_chunks
from fedlocal.rounds.ranks.group import DistributedPopulation, Ranks
from fedlocal.rounds.round_info import build_round_info
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.sum_readers import list_components_needing_each_update
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.running_sums import (
    Rows,
    RunningSums,
    is_too_large_to_stack,
    split_row_indices,
)
from fedlocal.vectors.stacking import accumulate_weighted_sum


def exchange_gradients(
    sim: Simulation, state: RunState, plan: RoundPlan
) -> tuple[RunState, RoundPlan]:
    """Collect and combine the clients' full-batch gradients before a round's local steps.

    Some drift corrections need the combined gradient in every local step. Depending on the setting
    `guard`, a non-finite gradient marks the run as diverged or is left out.

    Returns:
        The run's state with the correction's new server state, and the plan restricted to the
        clients that replied. Clients with a non-finite gradient stay in the plan, since their
        updates will not be finite either.
    """
    correction = sim.strategy.correction
    if len(plan.members) == 0:
        return state, plan
    members, gradients = _collect_gradients(sim, state, plan)
    plan = plan._replace(members=members, steps=plan.steps_of(members))
    if len(members) == 0:
        return state, plan
    mode = get_guard(sim).mode
    is_invalid = ~l2_norm(gradients).isfinite().cpu().numpy() & (mode != "off")
    if is_invalid.any() and mode not in SKIPPING_MODES:
        state = state._replace(
            divergence=describe_bad_updates(sim, members, is_invalid, "gradient")
        )
    elif is_invalid.any():
        assert isinstance(gradients, Tensor), "a guard that leaves updates out reads the stack"
        is_valid = torch.as_tensor(~is_invalid, device=gradients.device)
        members = members[~is_invalid]
        gradients = gradients[is_valid]
    if len(members) == 0:
        return state, plan
    info = build_round_info(sim, state, plan, members)
    if isinstance(gradients, Tensor) and _should_stream_gradient_sum(sim, len(members)):
        stack = gradients
        blocks = split_row_indices(len(members), len(sim.start))
        gradients = accumulate_weighted_sum(((rows, stack[rows]) for rows in blocks), info.weights)
    gradients = sim.strategy.mixing.screen_reports(gradients, info)
    control = correction.combine_gradients(state.server.correction, gradients, info.weights)
    return state._replace(server=state.server._replace(correction=control)), plan


def _collect_gradients(sim: Simulation, state: RunState, plan: RoundPlan) -> tuple[IntArray, Rows]:
    """Ask a round's clients for their full-batch gradients at the global model.

    Returns:
        The ids of the S clients that reply, and their gradients. These are a stack [S, P], or a
        weighted running sum if that saves memory or traffic and nothing reads single gradients.
    """
    if isinstance(sim.population, DistributedPopulation) and not sim.once(
        list_individual_update_readers
    ):
        return plan.members, _all_reduce_gradient_sums(sim, state, plan, sim.population.ranks)
    can_stream = (
        type(sim.population) is InProcessPopulation and get_guard(sim).mode not in SKIPPING_MODES
    )
    if not (can_stream and _should_stream_gradient_sum(sim, len(plan.members))):
        return sim.population.compute_gradients(sim, state, plan)
    parts = (
        (rows, group.compute_gradients()) for rows, group in iterate_member_chunks(sim, state, plan)
    )
    weights = build_round_info(sim, state, plan, plan.members).weights
    return plan.members, accumulate_weighted_sum(parts, weights)


def _all_reduce_gradient_sums(
    sim: Simulation, state: RunState, plan: RoundPlan, ranks: Ranks
) -> RunningSums:
    """Compute the weighted sum of the clients' full-batch gradients in a distributed run.

    Each rank computes the gradients of its share of `plan.members`, and an all-reduce adds them.
    """
    indices = ranks.partition_clients(plan.members)[ranks.rank]
    rank_plan = restrict_plan_members(plan, indices)
    parts = (
        (indices[rows], group.compute_gradients())
        for rows, group in iterate_member_chunks(sim, state, rank_plan)
    )
    zero_part = [(np.array([0]), torch.zeros_like(sim.start)[None])] if len(indices) == 0 else None
    weights = build_round_info(sim, state, plan, plan.members, lazy_models=True).weights
    sums = accumulate_weighted_sum(zero_part or parts, weights)
    sums.start_all_reduce(ranks.start_sum)
    # The norms of the other ranks' rows are zero here.
    sums.all_reduce(ranks.all_reduce_sum(sums.lengths), ranks.all_reduce_sum)
    return sums


def _should_stream_gradient_sum(sim: Simulation, num_clients: int) -> bool:
    """Return whether to keep only a running sum of the clients' gradients, to save memory.

    This is so if their stack would be too large, and the strategy reads no individual gradient.
    """
    return is_too_large_to_stack(
        num_clients, len(sim.start)
    ) and not list_components_needing_each_update(sim.strategy)
