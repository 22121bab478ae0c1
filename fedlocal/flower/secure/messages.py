"""The bytes that secure aggregation adds to a request, and the bytes of a masked reply."""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.handshake import encode_handshake
from fedlocal.flower.records import CHANGED_IN_TRANSIT, RunSpec, decode_reply, encode_reply
from fedlocal.flower.refusals import Refused
from fedlocal.flower.secure.fixed_point import WORD, Words
from fedlocal.flower.secure.masks import OFFER_BYTES
from fedlocal.utils.arrays import FloatArray

# Records of requests: the terms of a sum, and the request for an offer.
TERMS = "terms"
NEW_OFFER = "new-offer"
CHECKSUM_BYTES = 4
_WEIGHT_DTYPE = np.dtype("<f8")
# Shape [words, n] of each part of a masked reply.
Shapes = Sequence[tuple[int, int]]


class MaskedSumTerms(NamedTuple):
    """The keys and weights of one attempt at a masked sum, which are the same for all sites.

    Attributes:
        offers: The signed one-time public key of each site, [W].
        weights: The clients' aggregation weights, [2, K]. Row 0 is for the strategy's vectors, and
            row 1 for losses and buffers.
    """

    offers: Sequence[bytes]
    weights: FloatArray

    def to_bytes(self) -> bytes:
        """Serialize the key offers, followed by the weights."""
        return b"".join([*self.offers, self.weights.astype(_WEIGHT_DTYPE).tobytes()])


def count_terms_bytes(num_sites: int, num_clients: int) -> int:
    """Return the serialized size of a masked sum's key offers and weights."""
    return num_sites * OFFER_BYTES + 2 * num_clients * _WEIGHT_DTYPE.itemsize


def add_terms(content: RecordDict, terms: MaskedSumTerms) -> RecordDict:
    """Add a masked sum's key offers and weights to a request; return the request."""
    content[TERMS] = ConfigRecord({TERMS: terms.to_bytes()})
    return content


def read_terms(content: RecordDict, num_sites: int, num_clients: int) -> MaskedSumTerms:
    """Decode a request's key offers and weights; raise Refused if they omit a site or client."""
    data = content.config_records.get(TERMS, {}).get(TERMS)
    end = num_sites * OFFER_BYTES
    if not isinstance(data, bytes) or len(data) != count_terms_bytes(num_sites, num_clients):
        raise Refused(f"it takes part only in masked sums over all {num_sites} sites")
    weights = np.frombuffer(data[end:], _WEIGHT_DTYPE).reshape(2, num_clients)
    if not ((weights > 0).all() and np.allclose(weights.sum(1), 1)):
        raise Refused("the weights of a masked sum must be positive and add up to 1")
    return MaskedSumTerms(
        [data[offset : offset + OFFER_BYTES] for offset in range(0, end, OFFER_BYTES)], weights
    )


def encode_offer_request(run_spec: RunSpec, run: str) -> RecordDict:
    """Encode a request for a site's new signed one-time public key, without any training."""
    return RecordDict({**encode_handshake(run_spec, run), NEW_OFFER: ConfigRecord()})


def count_reply_bytes(shapes: Shapes) -> int:
    """Return the length of a masked reply."""
    return sum(words * n for words, n in shapes) * WORD.itemsize + OFFER_BYTES + CHECKSUM_BYTES


def encode_masked_reply(parts: Sequence[Words], offer: bytes, terms: bytes = b"") -> RecordDict:
    """Encode a site's reply in secure aggregation.

    Args:
        parts: The masked fixed-point arrays.
        offer: The site's signed one-time public key for the next sum.
        terms: The request's serialized `MaskedSumTerms`, which enter only the checksum.
    """
    pieces = [*(np.ascontiguousarray(part, WORD).reshape(-1).data for part in parts), offer]
    return encode_reply([b"".join([*pieces, _compute_checksum(terms, *pieces)])])


def decode_masked_reply(
    content: RecordDict, shapes: Shapes = (), terms: bytes = b""
) -> tuple[list[Words], bytes]:
    """Decode a masked reply; return its fixed-point arrays and the site's next key offer.

    `shapes` are the expected shapes of the arrays, and `terms` the request's serialized `MaskedSumTerms`.

    Raises:
        ValueError: The reply has another length, is damaged, or answers other terms.
    """
    (data,) = decode_reply(content, 1)
    if len(data) != count_reply_bytes(shapes):
        raise ValueError(f"{count_reply_bytes(shapes)} bytes were expected, got {len(data)}")
    if data[-CHECKSUM_BYTES:] != _compute_checksum(terms, memoryview(data)[:-CHECKSUM_BYTES]):
        raise ValueError(f"{CHANGED_IN_TRANSIT}, or answers another request")
    parts = []
    offset = 0
    for words, n in shapes:
        parts.append(np.frombuffer(data, WORD, words * n, offset).reshape(words, n))
        offset += parts[-1].nbytes
    return parts, data[offset:-CHECKSUM_BYTES]


def _compute_checksum(*pieces: bytes | memoryview) -> bytes:
    value = 0
    for piece in pieces:
        value = crc32(piece, value)
    return value.to_bytes(CHECKSUM_BYTES)
