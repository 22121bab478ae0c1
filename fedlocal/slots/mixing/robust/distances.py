"""Distances between the rows of a matrix, and from its rows to a point.

Both functions sum over blocks of columns. A difference of whole rows of a large model would be a
new array as large as all updates, and allocating it would take longer than the computation.
"""

import torch
from torch import Tensor

from fedlocal.utils.device import to_float64

# Columns per block, chosen so that a block of a few dozen rows fits in the cache.
COLUMNS_PER_BLOCK = 1 << 13


def compute_squared_distances(rows: Tensor) -> Tensor:
    """Return the squared distance of each pair of rows [S, P], [S, S] in float64.

    They are computed from differences. The formula with products of rows loses all digits where
    rows are much longer than their distance, as they are near convergence.

    >>> compute_squared_distances(torch.tensor([[0.0, 0.0], [3.0, 4.0]])).tolist()
    [[0.0, 25.0], [25.0, 0.0]]
    """
    parts = (to_float64(part) for part in rows.split(COLUMNS_PER_BLOCK, dim=1))
    upper_triangle = sum((torch.pdist(part).square() for part in parts), torch.zeros(()))
    distances = upper_triangle.new_zeros(len(rows), len(rows))
    distances[*torch.triu_indices(*distances.shape, offset=1)] = upper_triangle
    # A non-finite row is infinitely far from all other rows.
    return (distances + distances.T).nan_to_num(nan=torch.inf)


def compute_distances(point: Tensor, rows: Tensor) -> Tensor:
    """Return the distance of each row of rows [S, P] to the point [P], [S].

    >>> compute_distances(torch.tensor([0.0, 0.0]), torch.tensor([[3.0, 4.0], [0.0, 0.0]]))
    tensor([5., 0.])
    """
    parts = zip(rows.split(COLUMNS_PER_BLOCK, dim=1), point.split(COLUMNS_PER_BLOCK), strict=True)
    return torch.stack([(block - center).norm(dim=1) for block, center in parts]).norm(dim=0)
