"""Adapt a round's cohort, byte counts and divergence guard to secure aggregation."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import numpy as np

from fedlocal.flower.node import map_clients_to_partitions
from fedlocal.flower.secure.fixed_point import compute_magnitude_bound
from fedlocal.flower.secure.lost_sites import list_remaining_clients
from fedlocal.flower.secure.messages import count_keys_and_weights_bytes, count_masked_reply_bytes
from fedlocal.flower.secure.summands import build_gradient_sum_layout, build_upload_sum_layout
from fedlocal.flower.sites import Site, format_site_names
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.extensions.guard import GuardExtension, describe_bad_updates, has_finite_norms
from fedlocal.rounds.messages.formats import has_finite_auxiliary_values
from fedlocal.rounds.round_setup import init_compact_server
from fedlocal.rounds.run_state import NO_CLIENTS, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.correction.drift import MeanDriftState
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import leaves

# Key in `RunState.extensions`; no class of an extension can have this name.
_LOST_SITES_KEY = "lost sites"


def read_lost_sites(state: RunState) -> tuple[int, ...]:
    """Return the partition ids of the sites that have left the run for good, from its state."""
    return tuple(dict(state.extensions).get(_LOST_SITES_KEY, ()))


@dataclass(frozen=True)
class MaskedRounds(GuardExtension):
    """The round extension that adapts a run to secure aggregation.

    It detects divergence from sums alone, in place of the usual guard, and records the sizes of the
    masked messages. After a site has left for good, it skips one round, because the other sites may
    already have sent their updates for that round.

    Attributes:
        sites: The run's sites, by partition id.
        lost: Partition ids of the sites without which the run continues.
    """

    sites: Sequence[Site] = field(repr=False)
    lost: Collection[int] = field(default=(), repr=False)

    def available(self, sim: Simulation, state: RunState, clients: IntArray) -> IntArray:
        if {*self.lost} != {*read_lost_sites(state)}:
            return NO_CLIENTS
        return list_remaining_clients(len(sim.clients), len(self.sites), self.lost)

    def accept(self, sim: Simulation, now: Outcome) -> Outcome:
        if now.received is None:
            return now._replace(after=self._record_lost_sites(sim, now.after))
        if self.lost:
            # Means over all clients are means over the remaining ones.
            info = now.received.info._replace(fraction=1.0)
            now = now._replace(received=now.received._replace(info=info))
        members = now.plan.members
        num_sites = len(self.sites) - len(self.lost)
        sums = [build_upload_sum_layout(sim)]
        if sim.strategy.correction.needs_gradient_exchange:
            sums.append(build_gradient_sum_layout(sim))
        up = self._split_site_bytes(sim, sum(count_masked_reply_bytes(one.shapes) for one in sums))[
            members
        ]
        terms = self._split_site_bytes(
            sim, len(sums) * count_keys_and_weights_bytes(num_sites, len(members))
        )[members]
        down = now.record.downlink_bytes + terms
        return now._replace(record=now.record._replace(uplink_bytes=up, downlink_bytes=down))

    def finish(self, sim: Simulation, now: Outcome) -> Outcome:
        divergence = now.after.divergence or self._explain_divergence(sim, now)
        return now._replace(after=now.after._replace(divergence=divergence))

    def _record_lost_sites(self, sim: Simulation, state: RunState) -> RunState:
        """Return the state with the lost sites recorded and the server's control variates reset."""
        server = state.server
        if any(True for _ in leaves(sim.init_client_state().correction)):
            # FedDyn keeps the mean of the clients' variables in its outer optimizer.
            fresh = init_compact_server(
                sim.strategy, sim.start, len(sim.clients), sim.averaged_buffers
            )
            outer = sim.strategy.outer.init(server.anchor)
            server = server._replace(correction=fresh.correction, outer=outer)
            if isinstance(server.downlink, MeanDriftState):
                server = server._replace(downlink=fresh.downlink)
        extensions = {**dict(state.extensions), _LOST_SITES_KEY: tuple(sorted(self.lost))}
        return state._replace(server=server, extensions=extensions)

    def _explain_divergence(self, sim: Simulation, outcome: Outcome) -> str:
        """Return the reason why the round has diverged; "" if it has not."""
        if outcome.answers.uploads is None:
            return ""
        failed = ~has_finite_auxiliary_values(outcome.answers.uploads).numpy()
        # Without a sum the run cannot continue, even if the guard is off.
        if failed.any():
            owners = map_clients_to_partitions(len(sim.clients), len(self.sites))
            partitions = np.unique(owners[outcome.answers.members[failed]]).tolist()
            return (
                f"a number at {format_site_names(self.sites[p] for p in partitions)} is not"
                f" finite, or too large for secure aggregation ({compute_magnitude_bound(1):.0e}"
                f" in float32 updates, otherwise {compute_magnitude_bound(2):.0e}); check lr and"
                " the scale of the data"
            )
        is_good = self.options.mode == "off" or has_finite_norms(outcome.after.server)
        return "" if is_good else describe_bad_updates(sim, outcome.answers.members, failed)

    def _split_site_bytes(self, sim: Simulation, nbytes: int) -> IntArray:
        """Divide the bytes of each site's one message among its clients, [K]."""
        counts = np.bincount(map_clients_to_partitions(len(sim.clients), len(self.sites)))
        return np.concatenate([(nbytes + np.arange(n)) // n for n in counts])
