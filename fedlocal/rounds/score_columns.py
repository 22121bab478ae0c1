"""Names of the columns that hold a score, for runs and for reports."""

import re
from functools import lru_cache
from typing import NamedTuple

# Follows the name of a metric whose value is in the units of a table's file.
FILE_UNITS_SUFFIX = "_file_units"
_PATTERNS = (
    re.compile(r"((?:best_|personal_)?(?:test|validation)_)(.+)()"),
    re.compile(r"((?:global_)?client_(?:tuned_)?)(.+)(_[^_]+)"),
)


class ScoreColumn(NamedTuple):
    """The parts of a column's name, such as "client_", "mae" and "_mean"."""

    prefix: str
    score: str
    statistic: str

    @property
    def in_file_units(self) -> str:
        """Name of the column that has this column's values in the file's units."""
        return f"{self.prefix}{self.score}{FILE_UNITS_SUFFIX}{self.statistic}"


@lru_cache(maxsize=4096)
def split_score_column(column: str) -> ScoreColumn:
    """Split the name of a column; the score is "" unless it belongs to a set or to the clients.

    >>> split_score_column("client_tuned_macro_f1_p10")
    ScoreColumn(prefix='client_tuned_', score='macro_f1', statistic='_p10')
    """
    for pattern in _PATTERNS:
        if match := pattern.fullmatch(column):
            return ScoreColumn(*match.groups())
    return ScoreColumn(column, "", "")
