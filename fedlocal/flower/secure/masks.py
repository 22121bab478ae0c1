"""Pairwise masks that cancel in the sum over all sites, and the numbers that they hide.

For each sum, a site offers a new X25519 public key, signed with its pinned key. Every two sites
derive a ChaCha20 key from their offers. One of them adds its stream, and the other subtracts it.

    Bonawitz et al. Practical Secure Aggregation for Privacy-Preserving Machine Learning. 2017.

The paper's secret sharing is left out, so a sum needs every site.

The numbers are fixed-point in two's complement, so that their sums wrap around like the masks. An
array [L, n] holds n numbers of L words of 64 bits, the low word first; L is 1 or 2.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

from fedlocal.flower.protocol.refusals import Refused
from fedlocal.flower.protocol.roster import (
    MIN_MASKED_SITES,
    NODE_KEY,
    ROSTER,
    Roster,
    generate_node_key_pair,
    load_private_key,
    load_roster,
    parse_public_key,
    save_roster,
)
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.writing import write_atomically

# An offer is a public key and the two numbers of its signature.
KEY_BYTES = 32
NUMBER_BYTES = 48
OFFER_BYTES = KEY_BYTES + 2 * NUMBER_BYTES
# Numbers that are masked at once.
BLOCK_SIZE = 1 << 15
_ECDSA = ec.ECDSA(hashes.SHA384())

Words = NDArray[np.uint64]
WORD = np.dtype("<u8")
# Bits after the binary point, for each word of a number.
FRACTION_BITS = 40


@dataclass(frozen=True)
class Masker:
    """One site's key exchange and masking for the secure aggregation of a run.

    Every two sites derive a shared random mask. One adds it to its update and the other subtracts
    it, so all masks cancel in the server's sum.

    Attributes:
        roster: The names and public keys of all sites, from this site's own trusted copy.
        key: This site's long-term private signing key.
        partition: This site's index in the roster.
        run: The run's unique id.
    """

    roster: Roster
    key: ec.EllipticCurvePrivateKey
    partition: int
    run: str

    def generate_key_offer(self) -> tuple[bytes, bytes]:
        """Generate a one-time X25519 key pair from the operating system's randomness.

        Returns:
            The private key, and the offer: the public key followed by this site's signature.
        """
        secret = X25519PrivateKey.generate()
        public = secret.public_key().public_bytes_raw()
        signature = self.key.sign(self._build_bytes_to_sign(self.partition, public), _ECDSA)
        numbers = (one.to_bytes(NUMBER_BYTES) for one in utils.decode_dss_signature(signature))
        return secret.private_bytes_raw(), public + b"".join(numbers)

    def derive_pair_keys(
        self, secret: bytes, offers: Sequence[bytes], context: bytes
    ) -> dict[int, bytes]:
        """Derive the mask key that this site shares with each other site, by partition id.

        Args:
            secret: This site's one-time private key.
            offers: The signed one-time public keys of all sites in the roster.
            context: Describes the sum; masks cancel only between sites with the same context.

        Raises:
            Refused: An offer is not signed with the pinned key of its site.
        """
        private_key = X25519PrivateKey.from_private_bytes(secret)
        keys = {}
        info = b"fedlocal mask stream " + sha256(context).digest()
        for partition, (name, offer) in enumerate(zip(self.roster.keys, offers, strict=True)):
            if partition != self.partition:
                shared = private_key.exchange(self._verify_offer(partition, name, offer))
                keys[partition] = HKDF(hashes.SHA256(), KEY_BYTES, None, info).derive(shared)
        return keys

    def mask(self, parts: Sequence[Words], pair_keys: dict[int, bytes]) -> None:
        """Add or subtract the mask shared with each other site to fixed-point arrays, in place.

        `pair_keys` has the key that generates each mask, by the other site's partition id.
        """
        for partition, key in pair_keys.items():
            # Each key makes one stream, so the nonce can be constant.
            stream = Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor()
            apply = add if self.partition < partition else subtract
            for part in parts:
                for first in range(0, part.shape[1], BLOCK_SIZE):
                    block = part[:, first : first + BLOCK_SIZE]
                    mask = np.frombuffer(stream.update(bytes(block.nbytes)), WORD)
                    apply(block, mask.reshape(block.shape))

    def _verify_offer(self, partition: int, name: str, offer: bytes) -> X25519PublicKey:
        """Verify an offer's signature with its site's pinned key; return the offered key."""
        public = offer[:KEY_BYTES]
        r = offer[KEY_BYTES:-NUMBER_BYTES]
        s = offer[-NUMBER_BYTES:]
        signature = utils.encode_dss_signature(int.from_bytes(r), int.from_bytes(s))
        try:
            pinned = parse_public_key(self.roster.keys[name])
            pinned.verify(signature, self._build_bytes_to_sign(partition, public), _ECDSA)
        except InvalidSignature:
            raise Refused(
                f"the mask key of site {name} is not signed for the roster that this site has"
                f" pinned, {self.roster.fingerprint}; all sites must pin the same roster"
            ) from None
        return X25519PublicKey.from_public_bytes(public)

    def _build_bytes_to_sign(self, partition: int, public: bytes) -> bytes:
        """Return the bytes to sign, which bind a mask key to the roster, run and partition."""
        prefix = f"fedlocal mask key {self.roster.fingerprint} {self.run} {partition} "
        return prefix.encode() + public


def compute_magnitude_bound(num_words: int) -> float:
    """Return the bound on the magnitude of fixed-point numbers with this many 64-bit words.

    A spare bit keeps a rounded mean of such numbers in range.

    >>> compute_magnitude_bound(1), compute_magnitude_bound(2)
    (4194304.0, 70368744177664.0)
    """
    return 2.0 ** ((64 - FRACTION_BITS) * num_words - 2)


def check_range(values: FloatArray, num_words: int) -> None:
    """Raise OverflowError unless all values are finite and fit the fixed-point format.

    `num_words` is the number of 64-bit words per value. Magnitudes must be below 2^22 for one word,
    and below 2^46 for two.
    """
    bound = compute_magnitude_bound(num_words)
    if not -bound < values.min(initial=0) <= values.max(initial=0) < bound:
        raise OverflowError("a number is not finite, or outside the fixed-point range")


def encode(values: FloatArray, num_words: int) -> Words:
    """Convert n floats to two's complement fixed-point numbers, a uint64 array [words, n].

    `num_words` is the number of 64-bit words per value, 1 or 2, with the low word first. The caller
    must check that the values are in range.
    """
    if num_words == 1:
        return np.rint(values * 2.0**FRACTION_BITS).astype(np.int64).view(np.uint64)[None]
    low, high = np.modf(np.abs(values) * 2.0 ** (2 * FRACTION_BITS - 64))
    return _negate_where(np.stack([np.rint(low * 2.0**64), high]).astype(np.uint64), values < 0)


def decode(numbers: Words) -> FloatArray:
    """Convert n fixed-point numbers, a uint64 array [words per number, n], back to floats [n].

    >>> [decode(encode(np.array([-1.5, 2.0**-70]), words)).tolist() for words in (1, 2)]
    [[-1.5, 0.0], [-1.5, 8.470329472543003e-22]]
    """
    if len(numbers) == 1:
        return numbers[0].view(np.int64) * 2.0**-FRACTION_BITS
    is_negative = numbers[1].view(np.int64) < 0
    low, high = _negate_where(numbers, is_negative)
    return np.where(is_negative, -1, 1) * (high * 2.0**64 + low) * 2.0 ** (-2 * FRACTION_BITS)


def add(total: Words, term: Words) -> None:
    """Add the fixed-point numbers `term` to `total` in place, wrapping around on overflow."""
    total += term
    if len(total) == 2:
        total[1] += total[0] < term[0]


def subtract(total: Words, term: Words) -> None:
    """Subtract fixed-point numbers `term` from `total` in place, wrapping around on overflow."""
    if len(total) == 2:
        total[1] -= total[0] < term[0]
    total -= term


def _negate_where(numbers: Words, where: NDArray[np.bool_]) -> Words:
    """Return n fixed-point numbers, [words, n], negated where the mask `where` [n] is True."""
    negative = np.zeros_like(numbers)
    subtract(negative, numbers)
    return np.where(where, negative, numbers)


def load_masker(
    folder: str,
    partition_id: int,
    num_partitions: int,
    run_id: str,
    remaining_sites: Sequence[str] = (),
) -> Masker:
    """Load a site's keys, and return the `Masker` that masks its updates for secure aggregation.

    `folder` has the site's private key and its pinned roster. `remaining_sites` names the run's
    sites if some have left the run for good, and is otherwise empty.

    Raises:
        ValueError: The roster is missing or too short, or does not list exactly the run's sites.
    """
    if not folder or not Path(folder, ROSTER).exists():
        raise ValueError(
            "secure aggregation needs a pinned roster; `fedlocal-deploy admit` writes the roster,"
            " and each site runs `fedlocal-deploy pin`"
        )
    roster = load_roster(Path(folder, ROSTER))
    key = load_private_key(Path(folder))
    names = [*roster.keys]
    if len(names) < MIN_MASKED_SITES:
        raise ValueError(
            f"secure aggregation needs at least {MIN_MASKED_SITES} sites, and it has pinned only"
            f" {', '.join(names)}"
        )
    roster_index = names.index(roster.find_site_name(key))
    if remaining_sites and names != [*remaining_sites]:
        raise ValueError(
            f"it has pinned the sites {', '.join(names)}; the run continues once it has pinned the"
            f" roster of {', '.join(remaining_sites)}"
        )
    if not remaining_sites and (roster_index, len(names)) != (partition_id, num_partitions):
        raise ValueError(
            f"every sum must cover exactly the sites that it has pinned ({', '.join(names)}), and"
            f" the run's {num_partitions} sites differ. For a new run, pin the coordinator's"
            " current roster (and restart the node before `flwr run`); for a resumed run, pin the"
            " roster with which it began"
        )
    return Masker(roster, key, roster_index, run_id)


def write_throwaway_keys(folder: Path, num_sites: int) -> None:
    """Generate temporary secure aggregation keys for simulated sites.

    Site i gets the subfolder `folder/i`, with its private key and the list of all public keys.
    """
    pairs = {str(partition): generate_node_key_pair() for partition in range(num_sites)}
    roster = Roster({name: public.decode() for name, (_, public) in pairs.items()})
    for name, (private, _) in pairs.items():
        (folder / name).mkdir(parents=True)
        write_atomically(folder / name / NODE_KEY, private, 0o600)
        save_roster(roster, folder / name / ROSTER)
