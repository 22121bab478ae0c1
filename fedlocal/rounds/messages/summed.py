"""The summed messages of a large cohort, and functions that read either sums or stacks."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.rounds.messages.formats import MessageFormats
from fedlocal.rounds.run_state import Upload
from fedlocal.slots import Strategy
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import Rows, RunningSums
from fedlocal.vectors.trees import leaves


@dataclass(frozen=True, eq=False)
class SummedMessages:
    """Weighted sums of the updates of S clients, stored in place of the individual updates.

    To save memory, a large cohort's `Upload` has this object as its `message`. The other vectors of
    that `Upload`, such as control variates, are running sums too.

    Attributes:
        changes: Weighted sums of the decoded model updates.
        nbytes: Length of each upload in bytes, [S].
        finite: For each client, whether the values sent in addition to its update are finite, [S].
    """

    changes: RunningSums
    nbytes: IntArray
    finite: Tensor


def decode_uploads(
    strategy: Strategy, uploads: Upload, compression_noise: Tensor, size: int
) -> Rows:
    """Decompress the model updates in the uploads of S clients to a tensor [S, size].

    `compression_noise` [S, n] holds the uniform random numbers that the compressor used for
    encoding, and `size` is the number of shared parameters. If the uploads were already summed to
    save memory, the result is their `RunningSums`.
    """
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.changes
    return strategy.uplink.decode_rows(uploads.message, compression_noise, size)


def count_upload_bytes(formats: MessageFormats, uploads: Upload) -> IntArray:
    """Return the length of each upload of a cohort in bytes, [S]."""
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.nbytes
    return formats.count_upload_bytes(uploads)


def has_finite_auxiliary_values(uploads: Upload) -> Tensor:
    """Return for each client whether the values sent in addition to its update are finite, [S].

    These reports are the values of its optimizer and gradient correction, its model buffers, its
    loss before training and its number of targets.
    """
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.finite
    finite = torch.ones_like(uploads.loss, dtype=torch.bool)
    reports = uploads.inner, uploads.correction, uploads.buffers, uploads.start_loss
    for leaf in leaves((reports, uploads.targets)):
        finite = finite & leaf.isfinite().reshape(len(leaf), -1).all(1)
    return finite
