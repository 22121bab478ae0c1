"""Add the built-in errors in the units of a table's file, whose target the run standardizes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from fedlocal.data.dataset import Dataset
from fedlocal.objective.metrics import Evaluated, MeanAbsoluteError, MeanSquaredError, Metric
from fedlocal.rounds.score_columns import FILE_UNITS_SUFFIX


@dataclass(frozen=True)
class _ScaledError(Metric):
    """An error metric times a constant factor."""

    higher_is_better: ClassVar[bool] = False
    error: Metric
    factor: float

    def of(self, evaluated: Evaluated) -> float:
        return self.error.of(evaluated) * self.factor


def add_errors_in_file_units(metrics: Mapping[str, Any], dataset: Dataset) -> dict[str, Any]:
    """Return the metrics, with NAME_file_units for each MAE or MSE of a standardized target.

    A subclass gets none, since its unit is unknown. A user's metric of such a name is kept.
    """
    scale = 1.0 if dataset.preparation is None else dataset.preparation.target.scale
    factors = {} if scale == 1 else {MeanAbsoluteError: scale, MeanSquaredError: scale * scale}
    extended = dict(metrics)
    for name, metric in metrics.items():
        if (factor := factors.get(type(metric))) is not None:
            extended.setdefault(name + FILE_UNITS_SUFFIX, _ScaledError(metric, factor))
    return extended
