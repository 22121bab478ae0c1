"""Rows of a cohort that are computed when they are read, so that they are never stacked."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.vectors.stacking import assemble_rows
from fedlocal.vectors.trees import Tree, take


@dataclass(frozen=True, eq=False)
class LazyRows:
    """A substitute for stacked tensors [S, ...] that computes rows only when they are indexed.

    It avoids holding one row per client, such as a whole model, for all S clients at once.

    Attributes:
        ids: Identifier of each row, such as a client id, [S].
        make: Function from n identifiers to their rows: a tensor [n, ...] or a tuple of such
            tensors.

    >>> import torch
    >>> squares = LazyRows(np.array([2, 3, 4]), lambda ids: torch.from_numpy(ids**2))
    >>> take(squares, slice(2)), take(squares, 2)
    (tensor([4, 9]), tensor(16))
    """

    ids: NDArray[np.int64]
    make: Callable[[NDArray[np.int64]], Tree]

    def __len__(self) -> int:
        """Return S, the number of rows."""
        return len(self.ids)

    def __getitem__(self, rows: Tensor | NDArray[np.int64] | slice | int) -> Tree:
        """Compute the selected rows."""
        if isinstance(rows, int):
            return take(self.make(self.ids[rows : rows + 1]), 0)
        return self.make(self.ids[rows if isinstance(rows, slice) else np.asarray(rows.tolist())])


def materialize_rows(rows: Tree) -> Tree:
    """Compute and stack all rows of a `LazyRows`; return any other value unchanged."""
    if not isinstance(rows, LazyRows):
        return rows
    indices = (np.array([place]) for place in range(len(rows)))
    return assemble_rows(((one, rows[one]) for one in indices), len(rows))


@dataclass(frozen=True)
class LazyAttribute:
    """A descriptor that delays an expensive conversion of an attribute until it is read.

    For example, a run's result stacks the clients' parameters only if the user accesses them.

    Attributes:
        name: Key under which the value is stored in the instance's `__dict__`.
        make: Conversion whose result replaces the stored value. It is called on every read, so it
            must return an already converted value unchanged.
    """

    name: str
    make: Callable[[Tree], Tree]

    def __set__(self, owner: object, value: Tree) -> None:
        vars(owner)[self.name] = value

    def __get__(self, owner: object, kind: type | None = None) -> Tree:
        if owner is None:
            return self
        vars(owner)[self.name] = self.make(vars(owner)[self.name])
        return vars(owner)[self.name]
