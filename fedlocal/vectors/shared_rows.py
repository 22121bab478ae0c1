"""A stack with many equal rows, each of which is stored once."""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.vectors.trees import Tree, tree_map


@dataclass(frozen=True, eq=False)
class SharedRows:
    """A stand-in for the stack `distinct[index]`, [K, ...], which builds rows on demand.

    Attributes:
        distinct: The rows that are stored, [G, ...].
        index: The stored row for each row of the stack, [K].

    >>> import torch
    >>> rows = SharedRows(torch.tensor([[1.0], [2.0]]), torch.tensor([0, 0, 1]))
    >>> len(rows), rows[1:]
    (3, tensor([[1.],
            [2.]]))
    """

    distinct: Tensor
    index: Tensor

    def __len__(self) -> int:
        """Return K, the number of rows."""
        return len(self.index)

    def __getitem__(self, rows: Tree) -> Tensor:
        """Return these rows of the stack."""
        return self.distinct[self.index[rows]]


def get_distinct_rows(tree: Tree) -> Tree:
    """Return a tree with the stored rows [G, ...] in place of each `SharedRows`."""
    return tree_map(lambda leaf: leaf.distinct if isinstance(leaf, SharedRows) else leaf, tree)


def materialize_shared_rows(tree: Tree) -> Tree:
    """Return a tree with the whole stack [K, ...] in place of each `SharedRows`."""
    return tree_map(lambda leaf: leaf[:] if isinstance(leaf, SharedRows) else leaf, tree)
