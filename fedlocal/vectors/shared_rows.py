"""A stack with many equal rows, each of which is stored once."""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.vectors.trees import Tree, tree_map


@dataclass(frozen=True, eq=False)
class SharedRows:
    """A deduplicated form of a tensor [K, ...] whose K rows have only G distinct values.

    It saves memory when many clients have the same model. Indexing it gives the same rows as
    indexing the full tensor, `distinct[index]`.

    Attributes:
        distinct: The distinct rows, each stored once, [G, ...].
        index: For each row of the full tensor, its position in `distinct`, [K].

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


def unwrap_shared_rows(tree: Tree) -> Tree:
    """Replace each deduplicated tensor (`SharedRows`) in a nested tuple with its distinct rows.

    All other leaves are returned unchanged.
    """
    return tree_map(lambda leaf: leaf.distinct if isinstance(leaf, SharedRows) else leaf, tree)


def materialize_shared_rows(tree: Tree) -> Tree:
    """Expand each deduplicated tensor (`SharedRows`) in a nested tuple to the full tensor.

    All other leaves are returned unchanged.
    """
    return tree_map(lambda leaf: leaf[:] if isinstance(leaf, SharedRows) else leaf, tree)
