"""The bytes that secure aggregation adds to a request, and the bytes of a masked reply."""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.handshake import write_handshake
from fedlocal.flower.records import CHANGED, RunSpec, read_answer, write_answer
from fedlocal.flower.refusals import Refused
from fedlocal.flower.secure.fixed_point import WORD, Words
from fedlocal.flower.secure.masks import OFFER_BYTES
from fedlocal.utils.arrays import FloatArray

# Records of requests: the terms of a sum, and the request for an offer.
TERMS = "terms"
NEW_OFFER = "new-offer"
CHECKSUM_BYTES = 4
_WEIGHT = np.dtype("<f8")
# Shape [words, n] of each part of a masked reply.
Shapes = Sequence[tuple[int, int]]


class Terms(NamedTuple):
    """The terms of one attempt at a sum, which are the same for all sites.

    offers: The offer of each site, [W].
    weights: The clients' weights for the method's vectors, and for losses and buffers, [2, K].
    """

    offers: Sequence[bytes]
    weights: FloatArray

    def to_bytes(self) -> bytes:
        """Return the terms as they are sent."""
        return b"".join([*self.offers, self.weights.astype(_WEIGHT).tobytes()])


def count_terms_bytes(num_sites: int, num_clients: int) -> int:
    """Return the length of a run's terms."""
    return num_sites * OFFER_BYTES + 2 * num_clients * _WEIGHT.itemsize


def add_terms(content: RecordDict, terms: Terms) -> RecordDict:
    """Add the terms to a request; return the request."""
    content[TERMS] = ConfigRecord({TERMS: terms.to_bytes()})
    return content


def read_terms(content: RecordDict, num_sites: int, num_clients: int) -> Terms:
    """Read the terms in a request; raise Refused unless they cover all sites and clients."""
    data = content.config_records.get(TERMS, {}).get(TERMS)
    end = num_sites * OFFER_BYTES
    if not isinstance(data, bytes) or len(data) != count_terms_bytes(num_sites, num_clients):
        raise Refused(f"it takes part only in masked sums over all {num_sites} sites")
    weights = np.frombuffer(data[end:], _WEIGHT).reshape(2, num_clients)
    if not ((weights > 0).all() and np.allclose(weights.sum(1), 1)):
        raise Refused("the weights of a masked sum must be positive and add up to 1")
    return Terms([data[at : at + OFFER_BYTES] for at in range(0, end, OFFER_BYTES)], weights)


def write_offer_request(run_spec: RunSpec, run: str) -> RecordDict:
    """Return the request to which a site replies with `write_masked` of no numbers."""
    return RecordDict({**write_handshake(run_spec, run), NEW_OFFER: ConfigRecord()})


def count_reply_bytes(shapes: Shapes) -> int:
    """Return the length of a masked reply."""
    return sum(words * n for words, n in shapes) * WORD.itemsize + OFFER_BYTES + CHECKSUM_BYTES


def write_masked(parts: Sequence[Words], offer: bytes, terms: bytes = b"") -> RecordDict:
    """Return a reply with masked numbers, and with the site's offer for the next sum."""
    pieces = [*(np.ascontiguousarray(part, WORD).reshape(-1).data for part in parts), offer]
    return write_answer([b"".join([*pieces, _compute_checksum(terms, *pieces)])])


def read_masked(
    content: RecordDict, shapes: Shapes = (), terms: bytes = b""
) -> tuple[list[Words], bytes]:
    """Return the numbers and the offer of `write_masked`.

    Raises:
        ValueError: The reply has another length, is damaged, or answers other terms.
    """
    (data,) = read_answer(content, 1)
    if len(data) != count_reply_bytes(shapes):
        raise ValueError(f"{count_reply_bytes(shapes)} bytes were expected, got {len(data)}")
    if data[-CHECKSUM_BYTES:] != _compute_checksum(terms, memoryview(data)[:-CHECKSUM_BYTES]):
        raise ValueError(f"{CHANGED}, or answers another request")
    parts = []
    at = 0
    for words, n in shapes:
        parts.append(np.frombuffer(data, WORD, words * n, at).reshape(words, n))
        at += parts[-1].nbytes
    return parts, data[at:-CHECKSUM_BYTES]


def _compute_checksum(*pieces: bytes | memoryview) -> bytes:
    value = 0
    for piece in pieces:
        value = crc32(piece, value)
    return value.to_bytes(CHECKSUM_BYTES)
