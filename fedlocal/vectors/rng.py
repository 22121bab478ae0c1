"""Random numbers as a function of (seed, purpose, client, round).

No stream has a global state, so batches, cohorts and quantization noise are the same in every
runtime, for any grouping of clients, and after a resume. A `SecretKey` takes the place of the seed
where nobody may repeat the numbers. Reports import this module, so it must not import torch.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

UINT64_MASK = (1 << 64) - 1
_KEY_BYTES = 32


class SecretKey(int):
    """A seed of 256 random bits.

    Every stream is seeded with a SHAKE-256 hash of the whole key, so no stream reveals another.
    Its text is that of any integer, since a user's mechanism may seed a generator with it.
    """


def draw_secret_key() -> SecretKey:
    """Return a new key from the operating system."""
    return SecretKey.from_bytes(os.urandom(_KEY_BYTES))


def _hash_secret_key(key: SecretKey, count: int, *stream: int) -> NDArray[np.uint64]:
    """Return the first `count` words of the stream that these numbers name."""
    text = f"{int(key):x} {' '.join(map(str, map(int, stream)))}"
    digest = hashlib.shake_256(text.encode()).digest(8 * count)
    return np.frombuffer(digest, "<u8").astype(np.uint64)


class Purpose(IntEnum):
    """An identifier that gives each use of randomness, such as client sampling, its own stream.

    The integer values enter the seeding, so changing one changes the results of runs. Add new
    members only at the end.
    """

    BATCHES = 1
    SAMPLING = 2
    UPLINK = 3
    DOWNLINK = 4
    COMPUTE = 5
    EVALUATION = 6
    MODEL = 7
    FAULTS = 8
    NEIGHBOUR = 9
    AUGMENTATION = 10
    FORWARD = 11
    FULL_GRADIENT = 12
    HELD_OUT = 13
    MIXING = 14
    ATTACK = 15
    PRIVACY = 16
    AVAILABILITY = 17
    COIN = 18
    EPOCHS = 19
    HOOKS = 20
    TRANSFORMS = 21
    COMPANION = 22
    BATCH_SEQUENCE = 23
    SECOND_STEP_KEY = 24


def create_generator(
    seed: int, purpose: Purpose, client: int = 0, round_index: int = 0, skip: int = 0
) -> np.random.Generator:
    """Create the random generator for a seed, purpose, client and round, equal on all machines.

    Philox is counter based. The four numbers are its key and the upper half of its counter, so no
    two generators share a stream, and creating one takes microseconds.

    `skip` is the number of 32-byte blocks to skip at the start of the stream. A block gives 8
    uniform numbers in float32, or 4 in float64.
    """
    words = [int(seed) & UINT64_MASK, client, int(purpose), round_index]
    if isinstance(seed, SecretKey):
        words = _hash_secret_key(seed, 4, purpose, client, round_index).tolist()
    bits = np.random.Philox(
        key=np.array(words[:2], dtype=np.uint64),
        counter=np.array([skip, 0, *words[2:]], dtype=np.uint64),
    )
    return np.random.Generator(bits)


def iter_client_generators(
    seed: int, purpose: Purpose, clients: Iterable[int], round_index: int
) -> Iterator[np.random.Generator]:
    """Yield each client's deterministic random generator for this seed, purpose and round.

    The streams equal those of `create_generator`, but one object is reseeded for every client,
    which is ten times as fast. Finish using a generator before advancing the iterator.
    """
    if isinstance(seed, SecretKey):
        yield from (create_generator(seed, purpose, client, round_index) for client in clients)
        return
    rng = create_generator(seed, purpose, 0, round_index)
    state = rng.bit_generator.state
    for client in clients:
        state["state"]["key"][1] = client
        rng.bit_generator.state = state
        yield rng


def derive_client_rng_keys(
    seed: int, purpose: Purpose, clients: NDArray[np.int64], round_index: int
) -> NDArray[np.uint64]:
    """Hash (seed, purpose, client id, round) to one pseudo-random 64-bit integer per client.

    The hash is SplitMix64. It is vectorized, so that sampling 1 % of 10,000 clients does not create
    10,000 random generators.
    """
    if isinstance(seed, SecretKey):
        count = int(clients.max(initial=0)) + 1
        return _hash_secret_key(seed, count, purpose, round_index)[clients]
    with np.errstate(over="ignore"):
        # Hash before the round is added, or client i of round t would equal i + 1 of round t - 1.
        state = _splitmix64(clients.astype(np.uint64))
        for word in (round_index, int(purpose), int(seed) & UINT64_MASK):
            state = _splitmix64(state + np.uint64(word))
    return state


def map_to_unit_interval(keys: NDArray[np.uint64]) -> NDArray[np.float64]:
    """Map 64-bit keys to floats in [0, 1), preserving their order."""
    return (keys >> np.uint64(11)).astype(np.float64) * 2.0**-53


def derive_step_seeds(
    seed: int, purpose: Purpose, clients: NDArray[np.int64], round_index: int, num_steps: int
) -> NDArray[np.int64]:
    """Derive a pseudo-random 64-bit seed per client and local step, [clients, steps].

    Each value is a deterministic hash of the seed, purpose, client id, round and step index.
    """
    if isinstance(seed, SecretKey):
        # The last number keeps these streams apart from those of `create_generator`.
        rows = [_hash_secret_key(seed, num_steps, purpose, k, round_index, 0) for k in clients]
        return np.array(rows, np.uint64).reshape(len(clients), num_steps).view(np.int64)
    with np.errstate(over="ignore"):
        client_keys = derive_client_rng_keys(seed, purpose, clients, round_index)[:, None]
        return _splitmix64(client_keys + np.arange(num_steps, dtype=np.uint64)).view(np.int64)


def _splitmix64(state: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Hash each 64-bit integer with one step of the SplitMix64 random generator."""
    z = state + np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))
