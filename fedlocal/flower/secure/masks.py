"""Pairwise masks that cancel in the sum over all sites.

For each sum, a site offers a new X25519 public key, signed with its pinned key. Every two sites
derive a ChaCha20 key from their offers. One of them adds its stream, and the other subtracts it.

    Bonawitz et al. Practical Secure Aggregation for Privacy-Preserving Machine Learning. 2017.

The paper's secret sharing is left out, so a sum needs every site.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256

import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedlocal.flower.refusals import Refused
from fedlocal.flower.roster import Roster, parse_public_key
from fedlocal.flower.secure.fixed_point import WORD, Words, add, subtract

# An offer is a public key and the two numbers of its signature.
KEY_BYTES = 32
NUMBER_BYTES = 48
OFFER_BYTES = KEY_BYTES + 2 * NUMBER_BYTES
# Numbers that are masked at once.
BLOCK_SIZE = 1 << 15
_ECDSA = ec.ECDSA(hashes.SHA384())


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
