"""Cluster the clients whose updates point in a similar direction."""

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.utils.arrays import IntArray


def cluster_by_direction(updates: Tensor, max_clusters: int) -> Tensor:
    """Cluster S client updates by direction; return each update's cluster index from 0, [S].

    The clustering is agglomerative, and ignores the norms of the updates.

    Args:
        updates: Changes of the clients' models, [S, P].
        max_clusters: Maximum number of clusters.

    >>> cluster_by_direction(torch.tensor([[1.0, 0.0], [0.0, 2.0], [9.0, 1.0]]), 2).tolist()
    [0, 1, 0]
    """
    from scipy.cluster.hierarchy import fcluster, linkage

    if len(updates) < 2:
        return torch.zeros(len(updates), dtype=torch.int64, device=updates.device)
    directions = nn.functional.normalize(updates.cpu().double()).numpy()
    labels = fcluster(linkage(directions, "ward"), max_clusters, "maxclust")
    # Renumber by first occurrence, because SciPy's labels depend on its linkage tree.
    return torch.from_numpy(_renumber_clusters(labels)).to(updates.device)


def _renumber_clusters(labels: IntArray) -> IntArray:
    """Renumber cluster labels from 0, in the order of their first occurrence."""
    _, first, group = np.unique(labels, return_index=True, return_inverse=True)
    return np.argsort(np.argsort(first))[group]
