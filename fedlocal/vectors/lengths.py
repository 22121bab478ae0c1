"""The Euclidean norm of long vectors."""

from functools import partial

import torch
from torch import Tensor

from fedlocal.vectors.running_sums import Rows, RunningSums

# Entries whose squares are added up at once.
NORM_CHUNK_SIZE = 1 << 16
# `Tensor.norm` calls it too, through slower Python.
_norm = partial(torch.linalg.vector_norm, dim=-1)


def l2_norm(x: Rows) -> Tensor:
    """Return the Euclidean norm of each vector, [..., P] -> [...].

    On a CPU, long vectors are processed in chunks, since torch's norm there loses terms that are
    small compared with the running sum: in float32 it is 0.04 % too small for 11 million entries,
    and 1.5 % for 124 million. For a `RunningSums`, the recorded norms of its rows are returned.

    >>> l2_norm(torch.tensor([[3.0, 4.0], [0.0, 1.0]]))
    tensor([5., 1.])
    """
    if isinstance(x, RunningSums):
        return x.lengths
    if x.shape[-1] <= NORM_CHUNK_SIZE or x.is_cuda:
        return _norm(x)
    whole = x.shape[-1] // NORM_CHUNK_SIZE * NORM_CHUNK_SIZE
    pieces = _norm(x[..., :whole].unflatten(-1, (-1, NORM_CHUNK_SIZE)))
    return _norm(torch.cat([pieces, _norm(x[..., whole:], keepdim=True)], -1))
