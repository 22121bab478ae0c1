"""A rank's part of a round: train its share of the cohort, and exchange the uploads."""

from dataclasses import replace

import numpy as np

from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.cohort import (
    build_cohort_work,
    get_consumed_batch_counts,
    restrict_plan_members,
)
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.cohorts.population import build_broadcast_receivers
from fedlocal.rounds.cohorts.streaming import UploadSums, create_state_buffer_pool, train_groups
from fedlocal.rounds.ranks.exchange import Exchange, choose_rank_exchange
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.ranks.tables import PartialTable, replicate_states
from fedlocal.rounds.ranks.uploads import (
    AllGatherExchanger,
    AllReduceExchanger,
    UploadExchanger,
    encode_before_training,
)
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rows import unwrap_shared_rows
from fedlocal.vectors.trees import Tree


def train_and_exchange_uploads(
    sim: Simulation, population: RankPopulation, state: RunState, plan: RoundPlan
) -> tuple[ClientTable, Answers]:
    """Train the round's clients that belong to this rank, and exchange uploads with all ranks.

    All ranks must call this together. They wait once, after all transfers have started. Short
    transfers start first, so that they do not queue behind long ones.

    Returns:
        This rank's updated table of client states, and the replies of all clients of the round. The
        replies are the same on every rank.
    """
    members = plan.members
    table = state.clients
    ranks = population.ranks.start_agreement_check(unwrap_shared_rows(state.server.anchor), members)
    population = replace(population, ranks=ranks)
    if len(members) == 0:
        population.flags.send(ranks)
        ranks.confirm_agreement()
        return population.train(sim, state, plan)
    # Clients without a state can train on any rank, so their cohort is divided evenly.
    shares = ranks.partition_clients(np.arange(len(members)) if table.is_empty else members)
    places = ranks.select_rows(shares)
    # A rank without a member trains a throwaway client to get the shapes of the uploads.
    is_idle = len(shares[ranks.rank]) == 0
    old_states = ClientTable.of(table.fresh, len(table)) if is_idle else table
    cohort = build_broadcast_receivers(
        sim, state._replace(clients=old_states), restrict_plan_members(plan, places)
    )
    positions = get_consumed_batch_counts(sim, state, cohort.plan.members)
    work = build_cohort_work(
        sim, plan, lazy_noise=True, member_indices=places, consumed_batches=positions
    )

    uploads = create_upload_exchanger(
        sim, population, state, plan, indices_by_rank=shares, chosen_model_indices=cohort.choice
    )
    early_messages = None
    if sim.once(choose_population_exchange).overlaps:
        early_messages = encode_before_training(
            cohort, old_states, work, uploads.put_messages, offload_folder=population.spill
        )
        uploads.send_messages()
    new_states = train_groups(cohort, old_states, work, uploads.put, early_messages)
    population.flags.send(ranks)
    receive_uploads = uploads.start_receiving()
    answers = Answers(members, plan.invited, *receive_uploads())

    table = table if is_idle else new_states
    if not (isinstance(table, PartialTable) or table.is_empty):
        table = replicate_states(
            table, members, ranks, population.spill, sim.once(create_state_buffer_pool)
        )
    return table, answers


def choose_population_exchange(sim: RoundSetup) -> Exchange:
    """Choose what the ranks of a run's `RankPopulation` send each other, and when."""
    assert isinstance(sim.population, RankPopulation)
    return choose_rank_exchange(sim, sim.population.ranks.keeps_updates_on_device)


def create_upload_exchanger(
    sim: RoundSetup,
    population: RankPopulation,
    state: RunState,
    plan: RoundPlan,
    indices_by_rank: list[IntArray],
    chosen_model_indices: Tree,
) -> UploadExchanger:
    """Create the object that collects a round's client uploads and exchanges them between ranks.

    It either all-gathers the encoded updates, or all-reduces their sums.

    Args:
        sim: The run.
        population: The clients, divided between the ranks.
        state: State of the run before the round.
        plan: Plan of the round.
        indices_by_rank: For each rank, the indices in `plan.members` of the clients that it trains.
        chosen_model_indices: Index of the global model that each of this rank's clients has chosen;
            () unless clients choose among several models.
    """
    if sim.once(list_individual_update_readers):
        return AllGatherExchanger(
            sim, plan, sums=None, population=population, shares=indices_by_rank
        )
    ranks = population.ranks
    exchange = sim.once(choose_population_exchange)
    sums = UploadSums(
        sim,
        state,
        plan,
        plan.members,
        choice=ranks.gather_rows(chosen_model_indices, indices_by_rank),
        places=ranks.select_rows(indices_by_rank),
        separates_messages=exchange.overlaps or exchange.form == "messages",
    )
    if exchange.form == "messages":
        return AllGatherExchanger(
            sim, plan, sums=sums, population=population, shares=indices_by_rank
        )
    return AllReduceExchanger(sums, population, indices_by_rank)
