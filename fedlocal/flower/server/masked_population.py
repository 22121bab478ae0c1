"""The server's side of secure aggregation: clients of which it sees only sums."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import count
from math import nan
from typing import Any

import numpy as np
import torch
from flwr.app import RecordDict
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.flower.protocol.records import map_clients_to_partitions
from fedlocal.flower.protocol.refusals import (
    LOST_STATE,
    OUT_OF_RANGE,
    decode_refusal,
    read_refusal_cause,
)
from fedlocal.flower.protocol.roster import MIN_MASKED_SITES
from fedlocal.flower.protocol.sites import Site, format_site_names
from fedlocal.flower.secure.masks import Words, add, compute_magnitude_bound
from fedlocal.flower.secure.messages import (
    FULL_BATCH_REASON,
    SecureSumKeysAndWeights,
    Shapes,
    add_keys_and_client_weights,
    count_keys_and_weights_bytes,
    count_masked_reply_bytes,
    decode_masked_reply,
    encode_one_time_key_request,
    has_full_batch_client,
    list_remaining_clients,
)
from fedlocal.flower.secure.summands import (
    MaskedSumLayout,
    build_answers_from_means,
    build_gradient_sum_layout,
    build_upload_sum_layout,
    compute_secure_sum_weights,
)
from fedlocal.flower.server.attendance import count_update
from fedlocal.flower.server.quorum import (
    FAST_ATTEMPTS,
    MAX_RETRY_SECONDS,
    QuorumBackoff,
    RequestWriter,
    send_requests_once,
)
from fedlocal.flower.server.remote_population import FlowerNodes, accept_and_stack_uploads
from fedlocal.flower.server.round_requests import RemoteClients, Request, build_round_requests
from fedlocal.flower.server.site_registry import MAX_POLL_SECONDS, SiteRegistry
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.extensions.guard import (
    GuardExtension,
    describe_bad_updates,
    get_guard,
    has_finite_norms,
)
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.messages.formats import has_finite_auxiliary_values
from fedlocal.rounds.run_state import NO_CLIENTS, Answers, RoundPlan, RunState, init_compact_server
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.correction.drift import MeanDriftState
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import Tree, leaves

log = get_logger(__name__)

# Key in `RunState.extensions`; no class of an extension can have this name.
_LOST_SITES_KEY = "lost sites"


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
        layout = build_upload_sum_layout(sim)
        means, failed = self._compute_secure_means(sim, state, plan, layout, weights)
        counted = np.full(len(sim.clients), plan.round_index)
        remote = state.clients._replace(machines=self.registry.list_machines(), counted=counted)
        return remote, build_answers_from_means(sim, plan.members, means, weights, failed)

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return (member ids [S], their weighted mean gradient repeated for each member [S, P])."""
        weights = compute_secure_sum_weights(sim, state, plan)
        plan = plan._replace(gradients_only=True)
        layout = build_gradient_sum_layout(sim)
        (mean,), failed = self._compute_secure_means(sim, state, plan, layout, weights)
        if failed.any():
            # The run ends, and names the clients whose rows are not finite.
            mean = torch.where(torch.from_numpy(failed), nan, 0.0).to(mean)[:, None]
        return plan.members, mean.expand(len(plan.members), len(sim.start))

    def summarize_sites(self, sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
        entries = super().summarize_sites(sim, ledger) | {"secure_aggregation": True}
        lost = [self.registry.sites[partition].name for partition in sorted(self.registry.lost)]
        return entries | {"lost_sites": lost} if lost else entries

    @cached_property
    def _exchange(self) -> _MaskedExchange:
        return _MaskedExchange(self.registry)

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
            with self.count_training_bytes(sim.evaluate.interval):
                sums = self._exchange.sum(requests, write, shares, summands.shapes)
            means = summands.decode_means(sums, sim.start)
            failed = []
        except _OutOfRange as error:
            means = summands.build_constant_tree(nan, sim.start)
            failed = error.partitions
        partitions = map_clients_to_partitions(len(sim.clients), len(self.registry.sites))
        return means, np.isin(partitions[plan.members], failed)


class _OutOfRange(Exception):
    """The sites in `partitions` have a value outside secure aggregation's fixed-point range."""

    def __init__(self, partitions: list[int]) -> None:
        super().__init__()
        self.partitions = partitions


@dataclass(frozen=True, eq=False)
class _MaskedExchange:
    """Computes sums over the sites by secure aggregation, and retries until all sites answer.

    For each sum, every site provides a signed, single-use public key, called its offer, from which
    the masks are derived. A site's reply already carries its offer for the next sum.
    """

    registry: SiteRegistry
    _offers: dict[int, bytes] = field(default_factory=dict, init=False)

    def sum(
        self,
        requests: dict[int, Request],
        write: RequestWriter,
        weights: FloatArray,
        shapes: Shapes,
    ) -> list[Words]:
        """Return the sum of the sites' fixed-point numbers.

        Args:
            requests: The request to every site, by partition.
            write: Writes their messages.
            weights: The clients' aggregation weights, [2, K]; see `SecureSumKeysAndWeights`.
            shapes: Shapes of the numbers; the last array of every site is zero.

        Raises:
            _OutOfRange: A site cannot mask its numbers.
            NodesMissing, Stopped: See `fedlocal.flower.server.quorum.request_until_quorum`.
            ConfigError: A site has lost the state of its clients.
        """
        registry = self.registry
        wait = QuorumBackoff(registry, len(requests))
        attempts = count(1)
        while True:
            missing = requests.keys() - registry.poll_connected() or self._collect_offers(requests)
            registry.check_data_faults(requests, {})
            max_pause = MAX_POLL_SECONDS
            if not missing:
                sums = self._attempt_sum(requests, write, weights, shapes)
                if not (missing := requests.keys() - self._offers.keys()):
                    registry.mark_awaited(())
                    return sums
                # Some sites have already applied the change of the global model.
                requests = {p: request._replace(whole=True) for p, request in requests.items()}
                if next(attempts) >= FAST_ATTEMPTS:
                    max_pause = MAX_RETRY_SECONDS
            wait.pause(missing, max_pause)

    def _collect_offers(self, requests: dict[int, Request]) -> set[int]:
        """Request missing key offers; return the partition ids of the sites that still lack one."""
        asked = {p: request for p, request in requests.items() if p not in self._offers}
        content = encode_one_time_key_request(self.registry.run_spec, self.registry.token)
        replies = send_requests_once(self.registry, "train", asked, dict.fromkeys(asked, content))
        for partition, reply in replies.items():
            self._read_masked_reply(partition, reply)
        return requests.keys() - self._offers.keys()

    def _attempt_sum(
        self,
        requests: dict[int, Request],
        write: RequestWriter,
        weights: FloatArray,
        shapes: Shapes,
    ) -> list[Words]:
        """Attempt one secure sum with the arguments of `sum`, consuming the sites' key offers.

        The result is valid only if every site has a new offer afterward.
        """
        terms = SecureSumKeysAndWeights([self._offers.pop(p) for p in sorted(requests)], weights)
        contents = {
            p: add_keys_and_client_weights(content, terms) for p, content in write(requests).items()
        }
        replies = send_requests_once(self.registry, "train", requests, contents)
        self.registry.check_data_faults(requests, replies)
        sums = [np.zeros(shape, np.uint64) for shape in shapes]
        for partition, reply in replies.items():
            parts = self._read_masked_reply(partition, reply, shapes, terms.to_bytes())
            if parts is not None:
                for total, part in zip(sums, parts, strict=True):
                    add(total, part)
                count_update(self.registry, partition, requests[partition].plan)
        if len(self._offers) == len(requests) and sums[-1].any():
            log.warning("the masks do not cancel, so the sum is discarded")
            self._offers.clear()
        failed = {p for p, reply in replies.items() if read_refusal_cause(reply) == OUT_OF_RANGE}
        if failed and failed | self._offers.keys() == requests.keys():
            raise _OutOfRange(sorted(failed))
        return sums

    def _read_masked_reply(
        self, partition: int, reply: RecordDict, shapes: Shapes = (), terms: bytes = b""
    ) -> list[Words] | None:
        """Return a reply's masked arrays, and store its next key offer; None if it is unusable.

        `terms` is the serialized `SecureSumKeysAndWeights` of the attempt that the reply must
        belong to.
        """
        site = self.registry.sites[partition]
        if (refused := decode_refusal(reply)) is not None:
            cause, text = refused
            if cause == LOST_STATE:
                raise ConfigError(
                    f"the run cannot continue: at site {site.name}, {text}. Restore the node's"
                    " state folder and repeat the command, or revoke the site and continue"
                    " without it"
                )
            log.warning("site %s cannot take part in the sum: %s", site.name, text)
            return None
        try:
            parts, self._offers[partition] = decode_masked_reply(reply, shapes, terms)
        except ValueError as error:
            log.warning("the answer of site %s is refused: %s", site.name, error)
            return None
        site.record_reply_time()
        return parts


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
        reply_bytes = sum(count_masked_reply_bytes(one.shapes) for one in sums)
        terms_bytes = len(sums) * count_keys_and_weights_bytes(num_sites, len(members))
        up = self._split_site_bytes(sim, reply_bytes)[members]
        down = now.record.downlink_bytes + self._split_site_bytes(sim, terms_bytes)[members]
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


def mark_lost_sites(registry: SiteRegistry, state: RunState | None) -> None:
    """Set `registry.lost` to the sites that have left a run with secure aggregation for good.

    These are the sites that the deployment no longer lists, and those recorded as lost in `state`,
    the checkpoint's state (None without one). They will not receive the trained model.
    """
    registry.lost = set() if state is None else set(read_lost_sites(state))
    # Nodes without names have their partition ids in place of the deployment's names.
    if {*registry.names} & {site.name for site in registry.sites}:
        registry.lost |= {
            p for p, member in enumerate(registry.sites) if member.name not in registry.names
        }
    for partition in registry.lost:
        registry.sites[partition].keeps_models = False


def check_resume_without_lost_sites(
    sim: Simulation, registry: SiteRegistry, state: RunState
) -> None:
    """Check that a run with secure aggregation can resume without the sites that have just left.

    If sites have left since the checkpoint `state` and the run can continue, log a warning.

    Raises:
        ConfigError: Too few sites remain, or a remaining client trains on full batches.
    """
    if not (newly_lost := sorted(registry.lost - {*read_lost_sites(state)})):
        return
    lost = format_site_names(registry.sites[p] for p in newly_lost)
    num_sites = len(registry.sites)
    if num_sites - len(registry.lost) < MIN_MASKED_SITES:
        raise ConfigError(f"the run has lost {lost}, and masks need {MIN_MASKED_SITES} sites")
    remaining = list_remaining_clients(len(sim.clients), num_sites, registry.lost)
    if has_full_batch_client(sim, remaining):
        raise ConfigError(f"the run has lost {lost}: {FULL_BATCH_REASON}")
    log.warning(
        "the run continues without %s: it skips round %d and resets any control variates. The sums"
        " before and after the loss still approximate the lost update",
        lost,
        state.round_index + 1,
    )
