"""Record the sums of the latest round, so that the next ones can start without a wait."""

from dataclasses import dataclass, field

from fedlocal.rounds.ranks.group import Ranks


@dataclass
class PreviousSums:
    """The sums of the latest round, which are the same on every rank.

    Attributes:
        count: The number of weighted sums for each kind of uploaded vector; None at the start.
        read_indices: For each kind, the indices of the sums that the server has read.
    """

    count: int | None = None
    read_indices: list[set[int]] = field(default_factory=list)

    def confirm_new_count(self, ranks: Ranks, count: int) -> None:
        """Confirm that the ranks agree, unless this one has as many sums as in the latest round.

        A sum has no tag, and gloo aborts a process whose sum meets one of another size.
        """
        if count != self.count:
            ranks.confirm_agreement()
        self.count = count
