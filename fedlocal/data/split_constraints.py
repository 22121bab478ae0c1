"""Constraints on a split: groups of examples that stay together, and their order in time."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

import numpy as np

from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.row_indices import Rows


class UnknownGroups(ValueError):
    """A split needs a setting that says which rows belong together."""


@dataclass(frozen=True, eq=False)
class Ties:
    """Constraints on a train/test split: which examples stay together, and their order in time.

    Attributes:
        groups: Group id of each example, [n], from 0 without gaps. The examples of one group, such
            as the visits of a patient, stay on the same side of every split.
        times: Time of each example, [n]. The groups whose first example is latest are held out. If
            this is None, the held-out groups are drawn at random.
        names: Name of each example's group, or "" for none, by which a deployment site recognizes a
            group after its table has been edited. None if unknown, as after `take`.
        doubt: Why the groups are unknown, so that no split is possible; else "".
    """

    groups: IntArray
    times: FloatArray | None = None
    names: Sequence[str] | None = None
    doubt: str = ""

    def check_known(self) -> None:
        """Raise UnknownGroups if the groups are unknown; every split calls this first."""
        if self.doubt:
            raise UnknownGroups(self.doubt)

    @property
    def count(self) -> int:
        """Number G of groups."""
        return int(self.groups.max(initial=-1)) + 1

    def take(self, rows: Rows) -> Ties:
        """Return the groups and times of these examples."""
        groups = np.unique(self.groups[rows], return_inverse=True)[1]
        return Ties(groups, None if self.times is None else self.times[rows], None, self.doubt)

    def rarest(self, labels: IntArray) -> IntArray:
        """Return a label for each group, [G]: the globally rarest label among its examples.

        >>> Ties(np.array([0, 0, 1, 1])).rarest(np.array([5, 7, 5, 5])).tolist()
        [7, 5]
        """
        _, codes, sizes = np.unique(labels, return_inverse=True, return_counts=True)
        order = np.lexsort((codes, sizes[codes], self.groups))
        return labels[order[np.unique(self.groups[order], return_index=True)[1]]]

    def begins(self) -> FloatArray:
        """Return the first time of each group, [G]."""
        assert self.times is not None
        first = np.full(self.count, np.inf)
        np.minimum.at(first, self.groups, self.times)
        return first

    def cut(self, fraction: float) -> float:
        """Return the time at which the latest `fraction` of groups begins.

        Groups that begin at the same time fall on the same side of this cutoff.

        >>> Ties(np.arange(5), np.array([1.0, 2, 3, 3, 4])).cut(0.4)
        3.0
        """
        begins = np.sort(self.begins())
        if fraction == 0:
            return np.inf
        # At least one group must begin before the cut.
        later = begins[begins > begins[0]][-ceil(fraction * len(begins)) :]
        return float(later[0]) if len(later) else np.inf

    def examples(self, *chosen: Rows) -> list[IntArray]:
        """Return, for each given array of group ids, the sorted indices of the groups' examples.

        >>> [rows.tolist() for rows in Ties(np.array([1, 0, 1])).examples(np.array([1]))]
        [[0, 2]]
        """
        order = np.argsort(self.groups, kind="stable")
        sizes = np.bincount(self.groups)
        ends = np.cumsum(sizes)
        rows_per_set = []
        for group_ids in chosen:
            shifts = np.repeat(ends[group_ids] - np.cumsum(sizes[group_ids]), sizes[group_ids])
            rows_per_set.append(np.sort(order[shifts + np.arange(len(shifts))]))
        return rows_per_set
