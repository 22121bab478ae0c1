"""Clients on Flower's nodes, of which the server sees only sums."""

from dataclasses import dataclass, replace
from functools import cached_property, partial
from math import nan
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.flower.node import map_clients_to_partitions
from fedlocal.flower.secure.only_sums import build_answers_from_means, compute_secure_sum_weights
from fedlocal.flower.secure.summands import (
    MaskedSumLayout,
    build_gradient_sum_layout,
    build_upload_sum_layout,
)
from fedlocal.flower.server.masked_exchange import MaskedExchange, OutOfRange
from fedlocal.flower.server.masked_rounds import MaskedRounds
from fedlocal.flower.server.remote_population import FlowerNodes, accept_and_stack_uploads
from fedlocal.flower.server.round_requests import RemoteClients, build_round_requests
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.extensions.guard import GuardExtension, get_guard
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree


def add_secure_aggregation(sim: Simulation, registry: SiteRegistry) -> Simulation:
    """Return a copy of the simulation that trains on the registry's sites with secure aggregation.

    The caller must have verified with `check_supports_secure_aggregation` that the run supports it.
    """
    others = [each for each in sim.extensions if not isinstance(each, GuardExtension)]
    extensions = MaskedRounds(get_guard(sim), registry.sites, registry.lost), *others
    return replace(sim, population=MaskedNodes(registry), extensions=extensions)


@dataclass(frozen=True, eq=False)
class MaskedNodes(FlowerNodes):
    """Remote clients under secure aggregation: every site sends a masked reply in every round."""

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[RemoteClients, Answers]:
        if len(plan.members) == 0:
            # The round that is skipped after the loss of a site.
            return accept_and_stack_uploads(sim, state.clients, plan, {}, plan.members)
        weights = compute_secure_sum_weights(sim, state, plan)
        means, failed = self._compute_secure_means(
            sim, state, plan, build_upload_sum_layout(sim), weights
        )
        counted = np.full(len(sim.clients), plan.round_index)
        remote = state.clients._replace(machines=self.registry.list_machines(), counted=counted)
        return remote, build_answers_from_means(sim, plan.members, means, weights, failed)

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return (member ids [S], their weighted mean gradient repeated for each member [S, P])."""
        weights = compute_secure_sum_weights(sim, state, plan)
        plan = plan._replace(gradients_only=True)
        (mean,), failed = self._compute_secure_means(
            sim, state, plan, build_gradient_sum_layout(sim), weights
        )
        if failed.any():
            # The run ends, and names the clients whose rows are not finite.
            mean = torch.where(torch.from_numpy(failed), nan, 0.0).to(mean)[:, None]
        return plan.members, mean.expand(len(plan.members), len(sim.start))

    def summarize_sites(self, sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
        entries = super().summarize_sites(sim, ledger) | {"secure_aggregation": True}
        lost = [self.registry.sites[partition].name for partition in sorted(self.registry.lost)]
        return entries | {"lost_sites": lost} if lost else entries

    @cached_property
    def _exchange(self) -> MaskedExchange:
        return MaskedExchange(self.registry)

    def _compute_secure_means(
        self,
        sim: Simulation,
        state: RunState,
        plan: RoundPlan,
        summands: MaskedSumLayout,
        weights: Tensor,
    ) -> tuple[Tree, NDArray[np.bool_]]:
        """Compute the weighted means of the clients' `summands` by secure aggregation.

        Returns:
            The means, and a mask [S] of the members whose site had a value out of range. If there
            is such a site, the means are NaN.
        """
        self.registry.check_stop()
        requests = build_round_requests(sim, state.clients, plan)
        write = partial(self.write_requests, sim, state)
        shares = weights.cpu().double().numpy()
        shares = shares / shares.sum(1, keepdims=True)
        try:
            with self.count_training_bytes(sim.evaluate.every):
                sums = self._exchange.sum(requests, write, shares, summands.shapes)
            means = summands.decode_means(sums, sim.start)
            failed = []
        except OutOfRange as error:
            means = summands.build_constant_tree(nan, sim.start)
            failed = error.partitions
        partitions = map_clients_to_partitions(len(sim.clients), len(self.registry.sites))
        return means, np.isin(partitions[plan.members], failed)
