"""The bytes that secure aggregation adds to a request, and the bytes of a masked reply."""

from collections.abc import Collection, Sequence
from typing import NamedTuple
from zlib import crc32

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.protocol.handshake import encode_handshake
from fedlocal.flower.protocol.records import (
    CHANGED_IN_TRANSIT,
    RunSpec,
    decode_reply,
    encode_reply,
    map_clients_to_partitions,
)
from fedlocal.flower.protocol.refusals import Refused
from fedlocal.flower.secure.masks import OFFER_BYTES, WORD, Words
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import FloatArray, IntArray

# Records of requests: the terms of a sum, and the request for an offer.
TERMS = "terms"
NEW_OFFER = "new-offer"
CHECKSUM_BYTES = 4
_WEIGHT_DTYPE = np.dtype("<f8")
# Shape [words, n] of each part of a masked reply.
Shapes = Sequence[tuple[int, int]]

FULL_BATCH_REASON = (
    "a run with full gradients, or with a batch that holds all rows of a site, cannot continue"
    " without a site, because the sums with and without that site would reveal its update"
)


class SecureSumKeysAndWeights(NamedTuple):
    """The public keys and client weights that the server sends to all sites for one secure sum.

    Attributes:
        offers: Each site's signed one-time public key, from which the sites derive their masks.
        weights: The aggregation weights of the K clients, [2, K]. Row 0 weights the model updates
            and the strategy's other vectors, and row 1 the losses and module buffers.
    """

    offers: Sequence[bytes]
    weights: FloatArray

    def to_bytes(self) -> bytes:
        """Serialize the key offers, followed by the weights."""
        return b"".join([*self.offers, self.weights.astype(_WEIGHT_DTYPE).tobytes()])


def count_keys_and_weights_bytes(num_sites: int, num_clients: int) -> int:
    """Return the bytes that the sites' keys and clients' weights add to a secure sum's request."""
    return num_sites * OFFER_BYTES + 2 * num_clients * _WEIGHT_DTYPE.itemsize


def add_keys_and_client_weights(
    content: RecordDict, keys_and_weights: SecureSumKeysAndWeights
) -> RecordDict:
    """Add the sites' one-time public keys and the clients' weights to a request for a secure sum.

    The request is changed in place and returned.
    """
    content[TERMS] = ConfigRecord({TERMS: keys_and_weights.to_bytes()})
    return content


def read_keys_and_client_weights(
    content: RecordDict, num_sites: int, num_clients: int
) -> SecureSumKeysAndWeights:
    """Read the sites' one-time public keys and the clients' weights from a secure sum's request.

    Raises:
        Refused: There is not exactly one key per site and two weights per client, or a row of
            weights is not positive with a sum of 1.
    """
    data = content.config_records.get(TERMS, {}).get(TERMS)
    end = num_sites * OFFER_BYTES
    if not isinstance(data, bytes) or len(data) != count_keys_and_weights_bytes(
        num_sites, num_clients
    ):
        raise Refused(f"it takes part only in masked sums over all {num_sites} sites")
    weights = np.frombuffer(data[end:], _WEIGHT_DTYPE).reshape(2, num_clients)
    if not ((weights > 0).all() and np.allclose(weights.sum(1), 1)):
        raise Refused("the weights of a masked sum must be positive and add up to 1")
    return SecureSumKeysAndWeights(
        [data[offset : offset + OFFER_BYTES] for offset in range(0, end, OFFER_BYTES)], weights
    )


def encode_one_time_key_request(run_spec: RunSpec, run_token: str) -> RecordDict:
    """Encode a request that asks a site only for a new signed one-time public key.

    The masks of secure aggregation are derived from these keys. `run_token` is the run's unique id.
    """
    return RecordDict({**encode_handshake(run_spec, run_token), NEW_OFFER: ConfigRecord()})


def count_masked_reply_bytes(shapes: Shapes) -> int:
    """Return the size in bytes of a site's reply in secure aggregation.

    The reply has masked uint64 arrays of these shapes, a signed public key and a checksum.
    """
    return sum(words * n for words, n in shapes) * WORD.itemsize + OFFER_BYTES + CHECKSUM_BYTES


def encode_masked_reply(
    masked_arrays: Sequence[Words], next_signed_key: bytes, keys_and_weights: bytes = b""
) -> RecordDict:
    """Encode a site's reply in secure aggregation.

    Args:
        masked_arrays: The site's contribution to the sum, as masked fixed-point arrays.
        next_signed_key: The site's signed one-time public key for the next sum.
        keys_and_weights: The serialized keys and weights of the request. They are not sent back,
            but enter the checksum, which ties the reply to that request.
    """
    pieces = [
        *(np.ascontiguousarray(part, WORD).reshape(-1).data for part in masked_arrays),
        next_signed_key,
    ]
    return encode_reply([b"".join([*pieces, _compute_checksum(keys_and_weights, *pieces)])])


def decode_masked_reply(
    content: RecordDict, shapes: Shapes = (), keys_and_weights: bytes = b""
) -> tuple[list[Words], bytes]:
    """Decode and verify a site's reply in secure aggregation.

    `shapes` is empty if only a key was requested. The reply's checksum must cover the serialized
    `keys_and_weights` of the request.

    Returns:
        The masked fixed-point arrays, and the site's signed one-time public key for the next sum.

    Raises:
        ValueError: The reply has the wrong length, is damaged, or answers a different request.
    """
    (data,) = decode_reply(content, 1)
    if len(data) != count_masked_reply_bytes(shapes):
        raise ValueError(f"{count_masked_reply_bytes(shapes)} bytes were expected, got {len(data)}")
    if data[-CHECKSUM_BYTES:] != _compute_checksum(
        keys_and_weights, memoryview(data)[:-CHECKSUM_BYTES]
    ):
        raise ValueError(f"{CHANGED_IN_TRANSIT}, or answers another request")
    parts = []
    offset = 0
    for words, n in shapes:
        parts.append(np.frombuffer(data, WORD, words * n, offset).reshape(words, n))
        offset += parts[-1].nbytes
    return parts, data[offset:-CHECKSUM_BYTES]


def _compute_checksum(*pieces: bytes | memoryview) -> bytes:
    """Return the CRC-32 of the concatenated pieces, as four bytes."""
    value = 0
    for piece in pieces:
        value = crc32(piece, value)
    return value.to_bytes(CHECKSUM_BYTES)


def list_remaining_clients(
    num_clients: int, num_sites: int, lost_sites: Collection[int]
) -> IntArray:
    """Return the ids of the clients that remain after some sites have permanently left a run.

    The clients are divided among the original `num_sites` sites in consecutive blocks. `lost_sites`
    has the indices of the sites that have left.

    >>> list_remaining_clients(5, 4, [0]).tolist()
    [2, 3, 4]
    """
    return np.flatnonzero(
        ~np.isin(map_clients_to_partitions(num_clients, num_sites), [*lost_sites])
    )


def has_full_batch_client(sim: Simulation, clients: IntArray) -> bool:
    """Return whether any of these clients computes a gradient on its entire dataset.

    That happens if its batch holds all its examples, or if the strategy needs full gradients. Such
    a gradient can repeat, so secure sums with and without a site could reveal that site's update.
    """
    strategy = sim.strategy
    is_full = bool((sim.widths[clients] >= sim.clients.sizes[clients]).any())
    correction = strategy.correction
    return is_full or correction.reads_all_data or correction.needs_gradient_exchange


def explain_unsupported_batch_order(order: str) -> str:
    """Return why secure aggregation refuses a `batch_order` other than "round"."""
    return (
        f"with batch_order={order}, two masked sums could repeat the same batches, and so reveal a"
        " lost site's update; leave batch_order out"
    )
