"""Describe a table's input features, so that coefficients can be reported in original units."""

from typing import NamedTuple

# Level of the examples without a value.
MISSING = "(missing)"


class Term(NamedTuple):
    """The table column and the encoding behind one input feature of a model.

    A feature is either the one-hot indicator of a category, or a number scaled as (value - mean) /
    scale. This record lets coefficients be reported in the original units.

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
