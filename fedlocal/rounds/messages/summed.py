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
    """The running sums that replace a large cohort's stacked messages in its `Upload`.

    The other vectors of such an `Upload` are running sums too.

    Attributes:
        changes: Sums of the decoded messages.
        nbytes: Length of each upload in bytes, [S].
        finite: Whether all values that each client reports with its message are finite, [S].
    """

    changes: RunningSums
    nbytes: IntArray
    finite: Tensor


def decode_uploads(strategy: Strategy, uploads: Upload, noise: Tensor, size: int) -> Rows:
    """Return the decoded messages of a cohort, [S, size]."""
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.changes
    return strategy.uplink.decode_rows(uploads.message, noise, size)


def count_upload_bytes(formats: MessageFormats, uploads: Upload) -> IntArray:
    """Return the length of each upload of a cohort in bytes, [S]."""
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.nbytes
    return formats.count_upload_bytes(uploads)


def has_finite_reports(uploads: Upload) -> Tensor:
    """Return whether all values that each client reports with its message are finite, [S]."""
    if isinstance(uploads.message, SummedMessages):
        return uploads.message.finite
    finite = torch.ones_like(uploads.loss, dtype=torch.bool)
    reports = uploads.inner, uploads.correction, uploads.buffers, uploads.start_loss
    for leaf in leaves((reports, uploads.targets)):
        finite = finite & leaf.isfinite().reshape(len(leaf), -1).all(1)
    return finite
