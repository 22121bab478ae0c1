"""Check and average the metrics that a method's hooks log or return."""

from collections.abc import Mapping
from numbers import Real
from typing import Any

from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.rounds.metrics import EPSILON, LOCAL_LOSS, NON_EVALUATION_COLUMNS

# Prefixes of the columns that evaluations fill.
_EVALUATION_PREFIXES = ("train_loss", "test_", "validation_", "client_", "personal_")
# Names with another meaning in a run's metrics or summary.
_RESERVED_NAMES = {
    *NON_EVALUATION_COLUMNS, EPSILON, "seed", "name", "config", "choices", "overrides",
    "used", "format", "device", "executor", "divergence", "diverged", "privacy", "published",
    "versions", "sites",
} - {LOCAL_LOSS}  # fmt: skip
# Diagnostics: internal log entries that report what a hook did, and never become columns.
UPDATED_STATISTICS = "_updated_statistics"
UNFROZE_PARAMETERS = "_unfroze_parameters"
AVERAGED_REPLIES = "_averaged_replies"
STEPPED_OPTIMIZER = "_stepped_optimizer"
READ_LR = "_read_rate"
SCHEDULED_STEPS = "_scheduled_steps"
MEAN_LR = "_mean_rate"
UNCOUNTED_STEPS = "_trained_without_steps"
CUSTOM_DATA = "_trained_without_data"
CUSTOM_LR = "_trained_without_rate"
COUNTED_TWICE = "_counted_twice"
SKIPPED_ALL_STEPS = "_skipped_all_steps"
CHANGED_LR = "_changed_rate"
READ_LR_ONCE = "_held_rate"
CUSTOM_SAMPLER = "_trained_without_sampler"
# The number of examples that incomplete batches lack.
MISSING_EXAMPLES = "_unfilled_examples"
# The number of batches that a client has taken from its sequence.
TAKEN_BATCHES = "_taken_batches"
# The diagnostics of which the server keeps the maximum over a round's clients.
DIAGNOSTICS = {
    UPDATED_STATISTICS,
    UNFROZE_PARAMETERS,
    STEPPED_OPTIMIZER,
    READ_LR,
    SCHEDULED_STEPS,
    UNCOUNTED_STEPS,
    CUSTOM_DATA,
    CUSTOM_LR,
    COUNTED_TWICE,
    SKIPPED_ALL_STEPS,
    CHANGED_LR,
    READ_LR_ONCE,
    CUSTOM_SAMPLER,
}


class RoundMetricLog:
    """Collects the metric values that one client or the server logs in a round."""

    def __init__(self) -> None:
        self._values: dict[str, list[float]] = {}

    def add(self, values: Mapping[str, Any]) -> None:
        """Record one value for each name."""
        for name, value in values.items():
            column_values = self._values.setdefault(to_column_name(name), [])
            column_values.append(convert_metric_to_float(name, value))

    def compute_means(self) -> dict[str, float]:
        """Return the mean of each column's values."""
        return {column: sum(values) / len(values) for column, values in self._values.items()}


def to_column_name(name: str) -> str:
    """Return the column name for a logged metric; raise MethodError if reserved or invalid."""
    if name in _RESERVED_NAMES or name.startswith(_EVALUATION_PREFIXES) or not name.isidentifier():
        raise MethodError(
            f"log() got the name {name!r}, which the run uses itself or which is no identifier;"
            " choose another name, or log(loss=...) for the training loss"
        )
    return LOCAL_LOSS if name == "loss" else name


def convert_metric_to_float(name: str, value: Any) -> float:
    """Convert a number or a one-element tensor to a float; else raise MethodError with `name`."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(value.detach())
    if not isinstance(value, Real):
        kind = f"tensor {[*value.shape]}" if isinstance(value, Tensor) else type(value).__name__
        raise MethodError(f"the metric {name} is a {kind}, and must be one number")
    return float(value)


def average_over_clients(
    values: Mapping[int, Mapping[str, float | None]], weights: Any = None
) -> dict[str, float | None]:
    """Return the mean of each metric over the clients that report it, or None if none does.

    Args:
        values: Each client's metrics by name, keyed by client id.
        weights: The clients' weights, indexed by client id; None for equal weights.
    """
    means: dict[str, float | None] = {}
    for name in dict.fromkeys(name for metrics in values.values() for name in metrics):
        reported = {
            k: value for k, metrics in values.items() if (value := metrics.get(name)) is not None
        }
        client_weights = [1.0 if weights is None else float(weights[client]) for client in reported]
        products = (
            weight * value for weight, value in zip(client_weights, reported.values(), strict=True)
        )
        means[name] = sum(products) / sum(client_weights) if reported else None
    return means
