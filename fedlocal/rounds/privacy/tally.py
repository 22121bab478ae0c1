"""Count how often each client's data have been released."""

from collections.abc import Callable

import numpy as np

from fedlocal.utils.arrays import IntArray


class ReleaseCounter:
    """Counts how many noisy outputs (releases) have used each client's data, for DP accounting.

    A release is a DP-SGD step, or a noisy sum of client updates.

    Args:
        num_clients: Number of clients, K.
        of_round: Maps a round index to the distinct ids of the clients that the round's releases
            use, [S], and their numbers of releases, [S] or one number for all.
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
