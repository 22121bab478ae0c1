"""The server's side of secure aggregation, retried with new masks until all sites answer."""

from dataclasses import dataclass, field
from itertools import count

import numpy as np
from flwr.app import RecordDict

from fedlocal.config.errors import ConfigError
from fedlocal.flower.refusals import LOST_STATE, OUT_OF_RANGE, decode_refusal, read_refusal_cause
from fedlocal.flower.secure.fixed_point import Words, add
from fedlocal.flower.secure.messages import (
    SecureSumKeysAndWeights,
    Shapes,
    add_keys_and_client_weights,
    decode_masked_reply,
    encode_one_time_key_request,
)
from fedlocal.flower.server.quorum import (
    FAST_ATTEMPTS,
    MAX_RETRY_SECONDS,
    QuorumBackoff,
    RequestWriter,
    send_requests_once,
)
from fedlocal.flower.server.round_requests import Request
from fedlocal.flower.server.site_activity import count_update
from fedlocal.flower.server.site_registry import MAX_POLL_SECONDS, SiteRegistry
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


class OutOfRange(Exception):
    """The sites in `partitions` have a value outside secure aggregation's fixed-point range."""

    def __init__(self, partitions: list[int]) -> None:
        super().__init__()
        self.partitions = partitions


@dataclass(frozen=True, eq=False)
class MaskedExchange:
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
            OutOfRange: A site cannot mask its numbers.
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
                max_pause = (
                    MAX_RETRY_SECONDS if next(attempts) >= FAST_ATTEMPTS else MAX_POLL_SECONDS
                )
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
            if (
                parts := self._read_masked_reply(partition, reply, shapes, terms.to_bytes())
            ) is not None:
                for total, part in zip(sums, parts, strict=True):
                    add(total, part)
                count_update(self.registry, partition, requests[partition].plan)
        if len(self._offers) == len(requests) and sums[-1].any():
            log.warning("the masks do not cancel, so the sum is discarded")
            self._offers.clear()
        failed = {p for p, reply in replies.items() if read_refusal_cause(reply) == OUT_OF_RANGE}
        if failed and failed | self._offers.keys() == requests.keys():
            raise OutOfRange(sorted(failed))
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
