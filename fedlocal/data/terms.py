"""Describe a table's input features, so that coefficients can be reported in original units."""

from typing import NamedTuple

# Level of the examples without a value.
MISSING = "(missing)"


class Term(NamedTuple):
    """One input: 1 where a column has a `level`, or without one (value - mean) / scale.

    filled: Training examples without a value in the column, which were given a usual one.
    """

    column: str
    level: str | None = None
    mean: float = 0.0
    scale: float = 1.0
    filled: int | None = None
