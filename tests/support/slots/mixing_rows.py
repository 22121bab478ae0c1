"""Rows of seven clients, of which the last lies, and what a rule makes of rows."""

import torch
from torch import Tensor

from fedlocal.slots import Round
from fedlocal.slots.mixing import Screening

ROWS = torch.tensor(
    [[1.0, 2.0], [1.2, 1.8], [0.8, 2.3], [1.5, 2.1], [0.9, 1.4], [1.1, 2.6], [9.0, -6.0]],
    dtype=torch.float64,
)


def info(rows: Tensor, weights: Tensor | None = None, round_index: int = 0) -> Round:
    """A round in which every client moves a constant direction of 1 by 1."""
    ones = rows.new_ones(len(rows))
    weights = ones if weights is None else weights.to(rows)
    shares = weights / weights.sum()
    return Round(round_index, rows, shares, 1.0, rows.new_ones(()), ones, ones)


def result(
    rule: Screening, rows: Tensor = ROWS, weights: Tensor | None = None, round_index: int = 0
) -> Tensor:
    """The rule's result from its first state."""
    state = rule.init(rows[0], len(rows))
    return rule.result(state, rows, info(rows, weights, round_index))[0]
