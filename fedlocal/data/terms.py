"""Describe a table's input features, so that coefficients can be reported in original units."""

from typing import NamedTuple

# Level of the examples without a value.
MISSING = "(missing)"


class Term(NamedTuple):
    """One input feature: an indicator of a column's `level`, or else (value - mean) / scale.

    Attributes:
        column: Name of the table's column.
        level: The category that the feature indicates; None for a numeric feature.
        mean: Value subtracted from a numeric column.
        scale: Divisor of a numeric column.
        filled: Number of training examples whose missing value in the column was imputed.
    """

    column: str
    level: str | None = None
    mean: float = 0.0
    scale: float = 1.0
    filled: int | None = None
