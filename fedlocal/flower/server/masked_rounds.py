"""The steps of a round that would read single uploads: counting their bytes, and the guard."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from fedlocal.flower.node import partitions_of
from fedlocal.flower.secure.fixed_point import largest
from fedlocal.flower.secure.messages import reply_nbytes, terms_nbytes
from fedlocal.flower.secure.summands import of_gradients, of_uploads
from fedlocal.flower.sites import Site, named
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.extensions.guard import Guarded, is_finite, reason
from fedlocal.rounds.messages.summed import finite_reports
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray


@dataclass(frozen=True)
class MaskedRounds(Guarded):
    """Replaces the guard in a run with secure aggregation, and counts the masked bytes."""

    sites: Sequence[Site] = field(repr=False)

    def accept(self, sim: Simulation, now: Outcome) -> Outcome:
        exchanges = sim.strategy.correction.needs_gradient_exchange
        sums = [of_uploads(sim), of_gradients(sim)] if exchanges else [of_uploads(sim)]
        up = self._shares(sim, sum(reply_nbytes(one.shapes) for one in sums))
        terms = self._shares(sim, len(sums) * terms_nbytes(len(self.sites), len(sim.clients)))
        down = now.record.downlink_bytes + terms
        return now._replace(record=now.record._replace(uplink_bytes=up, downlink_bytes=down))

    def finish(self, sim: Simulation, now: Outcome) -> Outcome:
        divergence = now.after.divergence or self._divergence(sim, now)
        return now._replace(after=now.after._replace(divergence=divergence))

    def _divergence(self, sim: Simulation, now: Outcome) -> str:
        assert now.answers.uploads is not None
        failed = ~finite_reports(now.answers.uploads).numpy()
        # Without a sum the run cannot continue, even if the guard is off.
        if failed.any():
            partitions = np.unique(partitions_of(len(failed), len(self.sites))[failed]).tolist()
            return (
                f"a number at {named(self.sites[p] for p in partitions)} is not finite, or too"
                f" large for secure aggregation ({largest(1):.0e} in float32 updates, otherwise"
                f" {largest(2):.0e}); check lr and the scale of the data"
            )
        is_good = self.options.mode == "off" or is_finite(now.after.server)
        return "" if is_good else reason(sim, now.answers.members, failed)

    def _shares(self, sim: Simulation, nbytes: int) -> IntArray:
        """Divide the bytes of each site's one message among its clients, [K]."""
        counts = np.bincount(partitions_of(len(sim.clients), len(self.sites)))
        return np.concatenate([(nbytes + np.arange(n)) // n for n in counts])
