"""Count how often each client's data have been released."""

from collections.abc import Callable

import numpy as np

from fedlocal.utils.arrays import IntArray


class ReleaseCounter:
    """Counts the noisy releases, such as DP-SGD steps or sums, that use each client's data.

    Args:
        num_clients: Number of clients, K.
        of_round: Returns the clients of a round's releases, [S], each once, and how many releases
            there are of each, [S] or one number.
    """

    def __init__(
        self, num_clients: int, of_round: Callable[[int], tuple[IntArray, IntArray | int]]
    ) -> None:
        self._of_round = of_round
        # Counts after the last requested number of rounds; larger requests continue from there.
        self._rounds = 0
        self._counts = np.zeros(num_clients, dtype=np.int64)

    def count_after(self, rounds: int) -> IntArray:
        """Return each client's number of releases after this number of rounds, [K]."""
        if rounds < self._rounds:
            self._rounds = 0
            self._counts = np.zeros_like(self._counts)
        for round_index in range(self._rounds, rounds):
            clients, releases = self._of_round(round_index)
            self._counts[clients] += releases
        self._rounds = rounds
        return self._counts.copy()
