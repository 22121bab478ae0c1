"""The flags that ranks share in every round, such as a signal, at the same time as the updates."""

from collections.abc import Callable

from fedlocal.rounds.ranks.group import Ranks


class RoundFlags:
    """Gives every rank the maximum of each flag over the ranks.

    All ranks must add the same flags in the same order, and call `send` and `receive` together.
    """

    def __init__(self) -> None:
        self._readers: list[Callable[[], int]] = []
        self._maxima: list[int] = []
        self._wait: Callable[[], list[int]] | None = None

    def add(self, read_local_value: Callable[[], int]) -> Callable[[], int]:
        """Add a flag; return a function that gives its maximum at the latest `receive`."""
        index = len(self._readers)
        self._readers.append(read_local_value)
        return lambda: self._maxima[index]

    def send(self, ranks: Ranks) -> None:
        """Read the flags of this rank, and start their transfer."""
        self._wait = self._start_transfer(ranks)

    def receive(self, ranks: Ranks) -> None:
        """Wait for the flags that were sent; without a `send`, exchange them now."""
        wait = self._wait or self._start_transfer(ranks)
        self._wait = None
        self._maxima = wait()

    def _start_transfer(self, ranks: Ranks) -> Callable[[], list[int]]:
        return ranks.start_max([read() for read in self._readers])
