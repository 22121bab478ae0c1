"""Give each method of a sweep one color for all of its figures."""

from collections.abc import Mapping, Sequence
from itertools import count
from types import MappingProxyType
from typing import NamedTuple

from fedlocal.config.known_keys import is_builtin_target
from fedlocal.report.analysis.comparison_keys import Settings, split_comparison_keys
from fedlocal.report.overrides import get_run_setting_text, list_override_keys
from fedlocal.report.runs import FinishedRun

# These colors remain distinguishable under the common color vision deficiencies.
# Petroff. Accessible Color Sequences for Data Visualization. 2021. https://arxiv.org/abs/2107.02681
COLORS = (
    "#3f90da",
    "#ffa90e",
    "#bd1f01",
    "#832db6",
    "#94a4a2",
    "#a96b59",
    "#e76300",
    "#b9ac70",
    "#717581",
    "#92dadd",
)
# The user's own methods get red, purple and orange, and never gray.
_STRONG_COLORS = (2, 3, 6)


class Palette(NamedTuple):
    """The colors of the methods in all runs of a report, including those that `--only` leaves out.

    Attributes:
        key: The setting that names the methods; "" if there is none.
        colors: The index of each method's color.
        own: The methods that the user has written, if there are also others.
        conditions: The keys that define a condition in these runs.
    """

    key: str = ""
    colors: Mapping[str, int] = MappingProxyType({})
    own: frozenset[str] = frozenset()
    conditions: Sequence[str] = ()

    def choose_colors(self, rows: Sequence[Settings]) -> list[int]:
        """Return a color for each line. A method's second line gets one that no method has."""
        free = dict(self.colors)
        spare = (index for index in count() if index not in self.colors.values())
        methods = (row.get(self.key, "") for row in rows)
        return [free.pop(method) if method in free else next(spare) for method in methods]


def build_palette(runs: list[FinishedRun]) -> Palette:
    """Assign colors to the methods of some runs, in the order in which they appear."""
    keys = [key for key in list_override_keys(runs) if not key.endswith(("seed", "fold"))]
    rows = [{key: get_run_setting_text(run, key) for key in keys} for run in runs]
    method_keys, conditions = split_comparison_keys(rows)
    if not method_keys:
        return Palette()
    key = method_keys[0]
    methods = dict.fromkeys(row[key] for row in rows)
    targets = (get_run_setting_text(run, "strategy._target_") or "fedlocal." for run in runs)
    built_in = {row[key] for row, one in zip(rows, targets, strict=True) if is_builtin_target(one)}
    own = [method for method in methods if built_in and method not in built_in]
    colors = dict(zip(own, _STRONG_COLORS, strict=False))
    spare = (index for index in count() if index not in _STRONG_COLORS[: len(own)])
    colors |= {method: next(spare) for method in methods if method not in colors}
    return Palette(key, colors, frozenset(own), conditions)
