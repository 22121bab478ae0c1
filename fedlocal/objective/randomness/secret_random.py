"""Random numbers that nobody can repeat: ChaCha20 under a key from the operating system."""

import os

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.utils.arrays import IntArray

KEY_BYTES = 32


class SecretRandom:
    """Cryptographically secure random generator: a ChaCha20 stream whose key is never saved."""

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

        # Each key makes one stream, so the nonce can be constant.
        cipher = Cipher(algorithms.ChaCha20(os.urandom(KEY_BYTES), bytes(16)), None)
        self._stream = cipher.encryptor()

    def draw_integers(self, count: int, bits: int = 63) -> NDArray[np.int64]:
        """Return uniform integers in [0, 2**bits), [count]."""
        words = np.frombuffer(self._stream.update(bytes(8 * count)), "<u8")
        return (words >> np.uint64(64 - bits)).astype(np.int64)

    def draw_subset(self, count: int, rate: float) -> IntArray:
        """Return a Poisson sample: each of `count` indices is in it with probability `rate`."""
        return np.flatnonzero(self.draw_integers(count, 62) < int(rate * 2**62))

    def draw_normal(self, count: int) -> Tensor:
        """Return standard normal numbers in float64, [count].

        Each is a scaled sum of four, which fills the gaps between the values of a single draw.
        """
        total = torch.zeros(count, dtype=torch.float64)
        for _ in range(4):
            uniform = (self.draw_integers(count, 52) + 0.5) / 2**52
            total += torch.special.ndtri(torch.from_numpy(uniform))
        return total / 2
