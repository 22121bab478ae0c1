"""Keep the user's `wandb.define_metric` calls from moving fedlocal's curves to another counter."""

from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any


class WandbAxes:
    """Defines a column by its name once a rule of the user would give it a foreign x-axis.

    W&B prefers a name to a pattern. The other columns are not defined by name, so that the user's
    patterns can still choose their summaries, or another of fedlocal's columns as their axis.

    Args:
        define_metric: The W&B run's own `define_metric`.
    """

    def __init__(self, define_metric: Callable[..., Any]) -> None:
        self._define_metric = define_metric
        self._user_axes: dict[str, str | None] = {}
        self._columns = set[str]()
        self._defined_columns = set[str]()

    def add_columns(self, columns: Iterable[str]) -> None:
        """Register fedlocal's columns before they are logged."""
        self._columns.update(columns)
        self._restore_axes()

    def define_user_metric(
        self, name: str, step_metric: Any = None, *arguments: Any, **options: Any
    ) -> Any:
        """Apply a `wandb.define_metric` call, and return its result."""
        metric = self._define_metric(name, step_metric, *arguments, **options)
        if step_metric or options.get("overwrite") or options.get("hidden"):
            self._user_axes[name] = getattr(step_metric, "name", step_metric)
            self._defined_columns.discard(name)
            self._restore_axes()
        return metric

    def _restore_axes(self) -> None:
        """Give the axis `round` to each column that matches a rule with a foreign axis."""
        foreign = [rule for rule, axis in self._user_axes.items() if axis not in self._columns]
        for rule in foreign:
            for column in sorted(self._columns - self._defined_columns):
                if fnmatchcase(column, rule) and self._user_axes.get(column) not in self._columns:
                    self._define_metric(column, step_metric="round")
                    self._defined_columns.add(column)
