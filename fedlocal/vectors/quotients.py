"""Weighted sums of rows that are each divided by a number, such as a sum of learning rates."""

from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.vectors.running_sums import Rows
from fedlocal.vectors.trees import weighted_mean


class QuotientWeights(NamedTuple):
    """Overflow-safe coefficients of the weighted sum of w_i * row_i / d_i over S rows.

    Typically row_i is the update of client i, w_i is its aggregation weight, and the divisor d_i is
    the sum of its local learning rates. A row with d_i = 0 counts as zero.

    Attributes:
        weights: w_i / d_i times the smallest divisor, [S]; 1 / d_i would overflow in float16.
        min_divisor: The smallest positive d_i, [].

    >>> divisors = torch.tensor([2.0, 0.0, 4.0])
    >>> QuotientWeights.from_divisors(torch.ones(3), divisors).sum(torch.ones(3, 1))
    tensor([0.7500])
    """

    weights: Tensor
    min_divisor: Tensor

    @classmethod
    def from_divisors(cls, weights: Tensor, divisors: Tensor) -> QuotientWeights:
        """Combine the weights w [S] and the divisors d [S] of S rows."""
        unit = torch.where(divisors > 0, divisors, torch.inf).min()
        return cls(torch.where(divisors > 0, weights * (unit / divisors), 0.0), unit)

    def sum(self, rows: Rows) -> Tensor:
        """Return the sum of w_i * row_i / d_i, [S, P] -> [P]."""
        return weighted_mean(rows, self.weights) / self.min_divisor
