"""Ask the sites for a part of a round until enough of them have given usable answers."""

import os
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any, NamedTuple

import numpy as np
from flwr.app import RecordDict

from fedlocal.flower.host.isolation import MARKER_VARIABLE
from fedlocal.flower.protocol.plain_records import inline_payloads, restore_inlined_payloads
from fedlocal.flower.protocol.records import adopt_node_eager_fallback
from fedlocal.flower.protocol.refusals import (
    BUDGET_SPENT,
    CAUSES_BEFORE_COMPUTING,
    DECLINED,
    SITE_CHANGE_CAUSES,
    BudgetSpent,
    decode_refusal,
    read_refusal_cause,
)
from fedlocal.flower.protocol.sites import format_site_names
from fedlocal.flower.protocol.transport import NodesMissing, send_and_stream_replies
from fedlocal.flower.secure.messages import NEW_OFFER
from fedlocal.flower.server.attendance import count_update, track_open_requests
from fedlocal.flower.server.round_requests import (
    PayloadReader,
    Request,
    decode_replies_and_plan_retries,
    decode_reply_values,
)
from fedlocal.flower.server.site_registry import MAX_POLL_SECONDS, SiteRegistry
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_control_characters, format_count
from fedlocal.vectors.running_sums import MAX_STACK_ELEMENTS

log = get_logger(__name__)

# Unusable answers after which retries back off further, and their longest pause in seconds.
FAST_ATTEMPTS = 3
MAX_RETRY_SECONDS = 30.0

# Returns the contents of the messages that carry requests, both by partition.
RequestWriter = Callable[[dict[int, Request]], dict[int, RecordDict]]


class RestartNeeded(NodesMissing):
    """A node would compute a round again with new noise, which only a restart of the run counts."""


class _ReplyDecodingState(NamedTuple):
    """The decoder and the results for replies that are decoded on arrival, to free their bytes.

    Attributes:
        read: Decodes one client's payload.
        max_downloads: Maximum number of replies that are downloaded together; None for no limit.
        values: The decoded payloads, by partition id and then by client.
    """

    read: PayloadReader
    max_downloads: int | None
    values: dict[int, dict[int, Any]]


def request_until_quorum(
    sim: AnySimulation,
    registry: SiteRegistry,
    message_type: str,
    requests: dict[int, Request],
    serialize: RequestWriter,
    decode: PayloadReader,
    min_replies: int | None,
) -> tuple[dict[int, Any], IntArray]:
    """Send requests to the sites, and retry until a quorum has given usable replies.

    Nothing is sent while too few sites are connected, so that none pays for a round in vain.

    Args:
        sim: The run.
        registry: The sites.
        message_type: Flower's message type, "train" or "evaluate".
        requests: The request to each site, by partition.
        serialize: Serializes requests to Flower records.
        decode: Decodes (client id, payload bytes).
        min_replies: The quorum: how many sites must answer, capped at the number of sites with
            selected clients. None requires a reply to every request, even one that only delivers
            the model.

    Returns:
        The decoded payloads by client, and the clients that have received the broadcast.

    Raises:
        NodesMissing: Too few sites answer within `patience_seconds`, or a site keeps failing.
        Stopped: The operator has asked the run to stop while it waits.
    """
    quorum_sites = {
        p for p, one in requests.items() if min_replies is None or len(one.plan.members)
    }
    needed = len(quorum_sites) if min_replies is None else min(min_replies, len(quorum_sites))
    values = dict[int, Any]()
    reached = np.array([], dtype=np.int64)
    pending = requests
    answered = set[int]()
    wait = QuorumBackoff(registry, needed)
    tracing = sim.tracing if isinstance(sim, Simulation) else None
    max_downloads = None
    if isinstance(sim, Simulation):
        max_downloads = max(1, MAX_STACK_ELEMENTS // len(sim.start))
    # The closing message needs no site, so no fault ends it.
    watched = quorum_sites if needed else ()
    on_lost_state = "retry" if not needed else "reset" if registry.faults.are_tolerated else "stop"
    while pending:
        present = registry.poll_connected()
        registry.check_data_faults(watched, {}, len(quorum_sites) - needed)
        can_count = len((answered | present) & quorum_sites) >= needed
        asked = {p: request for p, request in pending.items() if can_count and p in present}
        reader = _ReplyDecodingState(decode, max_downloads, {})
        replies = send_requests_once(
            registry, message_type, asked, serialize(asked), reader, tracing
        )
        processed = decode_replies_and_plan_retries(
            sim, asked, replies, decode, registry.sites, on_lost_state, reader.values
        )
        registry.check_data_faults(watched, replies, len(quorum_sites) - needed)
        values |= processed.values
        reached = np.union1d(reached, processed.reached)
        answered |= asked.keys() - processed.retries.keys()
        # These sites gave a fixable cause, so they are retried even if enough others answered.
        retryable = {
            p
            for p, retry in processed.retries.items()
            if _can_retry_succeed(asked[p], retry, replies.get(p))
        }
        pending = {p: one for p, one in (pending | processed.retries).items() if p not in answered}
        if len(answered & quorum_sites) >= needed:
            pending = {p: one for p, one in pending.items() if p in retryable}
        elif not retryable:
            is_failing = any(one.attempts >= FAST_ATTEMPTS for one in pending.values())
            missing = (quorum_sites & {*pending}) - (set() if can_count else present)
            wait.pause(missing, MAX_RETRY_SECONDS if is_failing else MAX_POLL_SECONDS)
    registry.mark_awaited(())
    return values, reached


class QuorumBackoff:
    """Sleeps with exponential backoff while a round waits for missing sites.

    It raises NodesMissing once `patience_seconds` have passed since its first pause.
    """

    def __init__(self, registry: SiteRegistry, needed: int) -> None:
        self._registry = registry
        self._needed = needed
        self._since: float | None = None
        self._seconds = 1.0
        self._awaited = set[int]()

    def pause(self, missing: set[int], max_seconds: float) -> None:
        """Log the missing sites and sleep; raise NodesMissing after `patience_seconds`."""
        registry = self._registry
        sites = [registry.sites[p] for p in sorted(missing)]
        if self._since is None:
            self._since = monotonic()
        if monotonic() - self._since >= registry.patience_seconds:
            raise registry.build_timeout_error(sites, self._needed)
        if missing != self._awaited:
            self._awaited = missing
            registry.mark_awaited(missing)
            registry.save()
            needed = format_count(self._needed, "site")
            log.warning("the round needs %s, and waits for %s", needed, format_site_names(sites))
        registry.wait(self._seconds)
        self._seconds = min(2 * self._seconds, max_seconds)


def send_requests_once(
    registry: SiteRegistry,
    message_type: str,
    requests: dict[int, Request],
    serialized_requests: dict[int, RecordDict],
    reader: _ReplyDecodingState | None = None,
    tracing: TraceStatus | None = None,
) -> dict[int, RecordDict]:
    """Send each site its request once, without retries; return the replies by partition id.

    If the sites run DP-SGD, the requested steps are charged to the privacy budget before sending.

    With a `reader`, successful replies are decoded into `reader.values`, and only error replies are
    returned. `tracing` is updated from the replies.

    Raises:
        BudgetSpent: The privacy budget of the run or of a site does not cover the requests.
        ConfigError: A site declines its request.
        RestartNeeded: A request is repeated, and the privacy account would not count it.
    """
    if not requests:
        return {}
    plans = {p: one.plan for p, one in requests.items() if NEW_OFFER not in serialized_requests[p]}
    record = registry.step_record if message_type == "train" and plans else None
    exhausted = record.find_exhausted_site(plans) if record and len(requests) > 1 else None
    if record is not None and exhausted is not None:

        def send(part: dict[int, Request]) -> dict[int, RecordDict]:
            return send_requests_once(
                registry, message_type, part, serialized_requests, reader, tracing
            )

        # If this site refuses, the others do not pay for a round that cannot count.
        replies = send({exhausted: requests[exhausted]})
        # Its budget has been raised, or its reply is lost.
        del record.steps_left[exhausted]
        return replies | send({p: one for p, one in requests.items() if p != exhausted})
    if record is not None:
        record.charge(plans)
    elif message_type == "train":
        _record_noisy_rounds(registry, plans)
    if registry.checkpointed is not None:
        for partition, request in requests.items():
            content = serialized_requests[partition]
            registry.checkpointed.add_to_request(content, request.plan.members)
    contents = {p: finalize_request(registry, serialized_requests[p]) for p in requests}
    group = str(next(iter(requests.values())).plan.round_index)
    replies = dict[int, RecordDict]()
    at_once = None if reader is None else reader.max_downloads
    for partition, content in _stream_site_replies(
        registry, message_type, contents, group, at_once
    ):
        restore_inlined_payloads(content)
        if tracing is not None:
            adopt_node_eager_fallback(tracing, content, registry.sites[partition].name)
        if reader is None or decode_refusal(content):
            replies[partition] = content
        else:
            plan = requests[partition].plan
            site = registry.sites[partition]
            reader.values[partition] = decode_reply_values(plan, content, reader.read, site.name)
            if len(reader.values[partition]) == len(plan.members):
                site.record_reply_time()
                if message_type == "train":
                    count_update(registry, partition, plan)
            # Free its bytes before the next download; Flower keeps records in reference cycles.
            for arrays in content.array_records.values():
                arrays.clear()
    uncomputed = list[int]()
    for partition, content in replies.items():
        cause = read_refusal_cause(content)
        if cause in SITE_CHANGE_CAUSES:
            registry.require_handshake(partition)
        if cause in CAUSES_BEFORE_COMPUTING:
            uncomputed.append(partition)
            if registry.noisy_rounds:
                registry.noisy_rounds.pop(partition, None)
    if record is not None:
        record.refund({p: plans[p] for p in uncomputed})
    # The bytes of this exchange count even if its round is never completed.
    registry.save()
    raise_if_request_declined(registry, replies)
    return replies


def _record_noisy_rounds(registry: SiteRegistry, plans: dict[int, RoundPlan]) -> None:
    """Note the rounds that nodes are asked to compute; raise RestartNeeded if one is repeated."""
    if (computed := registry.noisy_rounds) is None:
        return
    asked = {p: plan.round_index for p, plan in plans.items() if len(plan.members)}
    if repeated := sorted(asked.items() & computed.items()):
        sites = format_site_names(registry.sites[p] for p, _ in repeated)
        raise RestartNeeded(
            f"round {repeated[0][1] + 1} has no usable reply of {sites}, and every attempt costs"
            " privacy; remove the cause in the warnings above, then repeat the command"
        )
    computed |= asked


def _stream_site_replies(
    registry: SiteRegistry,
    message_type: str,
    contents: dict[int, RecordDict],
    group_id: str,
    max_downloads: int | None,
) -> Iterator[tuple[int, RecordDict]]:
    """Call `send_and_stream_replies` with partition ids in place of node ids."""
    partitions = {registry.get_node_id(p): p for p in contents}
    with track_open_requests(registry, partitions) as on_wait:
        for node, content in send_and_stream_replies(
            registry.grid,
            message_type,
            {node: contents[p] for node, p in partitions.items()},
            group_id,
            registry.timeout_seconds,
            {node: f"site {registry.sites[p].name}" for node, p in partitions.items()},
            max_downloads,
            registry.exchanged,
            on_wait,
        ):
            yield partitions[node], content


def finalize_request(registry: SiteRegistry, content: RecordDict) -> RecordDict:
    """Finish a request to a site in place, just before sending, and return it.

    In a deployment, small payloads are embedded in the message instead of sent as separate arrays.
    If any sites have left the run for good, their ids are added.
    """
    if MARKER_VARIABLE in os.environ:
        inline_payloads(content)
    return registry.add_lost_sites(content)


def raise_if_request_declined(registry: SiteRegistry, replies: dict[int, RecordDict]) -> None:
    """Raise BudgetSpent or ConfigError if a site declines its request."""
    for partition, content in sorted(replies.items()):
        cause, text = decode_refusal(content) or ("", "")
        if cause in (DECLINED, BUDGET_SPENT):
            has_budget = cause == BUDGET_SPENT and registry.step_record is not None
            reason = escape_control_characters(
                f"site {registry.sites[partition].name} refuses the round: {text}"
            )
            raise BudgetSpent(reason) if has_budget else ConfigError(reason)


def _can_retry_succeed(previous: Request, retry: Request, reply: RecordDict | None) -> bool:
    """Return whether an immediate retry is likely to fix a site's failed request.

    That is so if `retry` sends the full model or resets the clients' states, and `previous` did
    not. In the first few attempts, it is also so if the `reply` reports a change that a new
    handshake resolves.
    """
    is_different = (previous.whole, previous.resets_state) != (retry.whole, retry.resets_state)
    has_changed = reply is not None and read_refusal_cause(reply) in SITE_CHANGE_CAUSES
    return is_different or (has_changed and retry.attempts < FAST_ATTEMPTS)
