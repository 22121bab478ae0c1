"""Token windows followed by modified copies of some of them, without loading the originals."""

import hashlib
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedlocal.data.windows.window_source import WindowSource
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import Rows


@dataclass(frozen=True, eq=False, kw_only=True)
class WindowSourceWithCopies(WindowSource):
    """The n token windows of another source, followed by m modified copies of some of them.

    Data poisoning attacks add examples this way without loading the originals. The inherited row
    selection `chosen` indexes all n + m rows.

    Attributes:
        original: The source of the first n rows.
        copied: Indices of the original rows that are copied, [m].
        labels: Lookup table that turns token t of a copy into `labels[t]`; None keeps the tokens.
        stored: Explicit tokens of the copies, [m, T]; None reads them from the original rows.
        first: The position within a window at which the `stored` tokens begin.
    """

    original: WindowSource
    copied: Rows
    labels: IntArray | None = None
    stored: IntArray | None = None
    first: int = 0

    def __len__(self) -> int:
        return len(self.original) + len(self.copied) if self.chosen is None else len(self.chosen)

    def read(self, rows: IntArray, columns: range) -> IntArray:
        originals = self.find_window_indices(rows).astype("i8")
        count = len(self.original)
        is_copy = originals >= count
        copies = originals[is_copy] - count
        originals[is_copy] = self.copied[copies]
        tokens = self.original.read(originals, columns)
        if self.labels is not None:
            tokens[is_copy] = self.labels[tokens[is_copy]]
        if self.stored is not None:
            start = columns.start - self.first
            tokens[is_copy] = self.stored[copies, start : start + len(columns)]
        return tokens

    def find_token_range(self, columns: range) -> tuple[int, int]:
        return self.scan_token_range(columns)

    @cached_property
    def fingerprint(self) -> str:
        labels = None if self.labels is None else self.labels.tolist()
        parts = super().fingerprint, self.original.subset(self.copied).fingerprint, labels
        digest = hashlib.sha256(repr((self.original.fingerprint, parts)).encode())
        if self.stored is not None:
            digest.update(np.ascontiguousarray(self.stored).data)
        return digest.hexdigest()
