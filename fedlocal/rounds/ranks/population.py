"""The clients of a run whose ranks each train and evaluate their own clients."""

from dataclasses import dataclass, field
from functools import partial
from typing import cast

import numpy as np
from torch import Tensor

from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.cohort import restrict_plan_members
from fedlocal.rounds.cohorts.population import InProcessPopulation, build_broadcast_receivers
from fedlocal.rounds.evaluations.evaluated_model import has_per_client_models, plan_evaluation
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.ranks.group import DistributedPopulation, Ranks, RoundFlags
from fedlocal.rounds.ranks.tables import PartialTable
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import Tree


@dataclass
class PreviousSums:
    """The sums of the latest round, which are the same on every rank.

    Attributes:
        count: The number of weighted sums for each kind of uploaded vector; None at the start.
        read_indices: For each kind, the indices of the sums that the server has read.
    """

    count: int | None = None
    read_indices: list[set[int]] = field(default_factory=list)

    def confirm_new_count(self, ranks: Ranks, count: int) -> None:
        """Confirm that the ranks agree, unless this one has as many sums as in the latest round.

        A sum has no tag, and gloo aborts a process whose sum meets one of another size.
        """
        if count != self.count:
            ranks.confirm_agreement()
        self.count = count


@dataclass(frozen=True)
class RankPopulation(InProcessPopulation, DistributedPopulation):
    """The clients of a distributed run, in which each process (rank) handles a subset of them.

    A rank stores only its own clients' states, in a `PartialTable`, unless clients have no state or
    callbacks may read all states. The results are the same either way. Training is implemented in
    `training.py`.

    Attributes:
        ranks: The process group.
        threads: The smallest number of threads of any rank.
        flags: The flags that travel with the updates.
        previous_sums: The sums of the latest round.
    """

    ranks: Ranks = field(kw_only=True)
    threads: int = field(default=1, kw_only=True)
    flags: RoundFlags = field(kw_only=True)
    previous_sums: PreviousSums = field(default_factory=PreviousSums, kw_only=True, compare=False)

    def revert(self, clients: ClientTable, before: ClientTable, ids: IntArray) -> ClientTable:
        """Restore the states of the clients `ids` from `before`, where this rank holds them."""
        local_ids = (
            self.ranks.select_local_clients(ids) if isinstance(clients, PartialTable) else ids
        )
        return super().revert(clients, before, local_ids) if len(local_ids) else clients

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return the members' ids [S] and full gradients [S, P], gathered from all ranks."""
        shares = self.ranks.partition_clients(plan.members)
        local_gradients = sim.start.unsqueeze(0)
        if len(places := shares[self.ranks.rank]):
            _, local_gradients = super().compute_gradients(
                sim, state, restrict_plan_members(plan, places)
            )
        return plan.members, self.ranks.gather_rows(local_gradients.to(sim.start.dtype), shares)

    def compute_losses(self, sim: Simulation, state: RunState, ids: IntArray) -> FloatArray:
        """Return the training loss of each of these clients, gathered from all ranks."""
        compute = partial(super().compute_losses, sim, state)
        return np.array(self.ranks.map_clients(ids, lambda local: compute(local).tolist()))

    def collect_models(self, sim: Simulation, state: RunState) -> Tensor:
        """Return each client's model, [K, P]; as `LazyRows` if they depend on client states."""
        if not has_per_client_models(sim):
            return super().collect_models(sim, state)

        def compute(ids: IntArray) -> Tensor:
            return build_broadcast_receivers(
                sim, state, plan_evaluation(state, ids)
            ).compute_models()

        return cast(Tensor, LazyRows(np.arange(len(sim.clients)), compute))

    def collect_personal_parts(self, sim: Simulation, state: RunState) -> Tree:
        """Return all clients' personal parameters and buffers; only this rank's can be read."""
        return self.read_parts_lazily(sim, state)

    def compute_scores(
        self, sim: Simulation, state: RunState, ids: IntArray
    ) -> dict[int, ClientScore]:
        """Return these clients' test scores by id, gathered from all ranks."""
        compute = partial(super().compute_scores, sim, state)
        scores = self.ranks.map_clients(ids, lambda local: [*compute(local).values()])
        return dict(zip(ids.tolist(), scores, strict=True))
