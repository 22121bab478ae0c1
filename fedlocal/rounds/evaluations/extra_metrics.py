"""Metrics that a run computes besides loss and accuracy."""

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from inspect import signature
from math import isnan, nan
from typing import Any

import torch
from torch import Tensor

from fedlocal.objective.metrics import Evaluated, Metric, Undefined
from fedlocal.objective.widening import call_in_at_least_float32
from fedlocal.rounds.directions import find_metric_direction
from fedlocal.rounds.model_metric import ModelMetric
from fedlocal.utils.device import to_float64
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# State of a metric after one set of examples: numbers or nested lists of them, by name.
MetricState = dict[str, Any]
RESERVED_METRIC_NAMES = ("loss", "accuracy")
# Pattern of the warnings that torchmetrics gives when it returns 0 or 1 for an undefined value.
UNDEFINED_WARNING_PATTERN = ".*(meaningless|is undefined)"
ACCEPTED_METRIC_FORMS = (
    "a function (outputs, targets) -> number, or an object with update, compute and reset"
)


@dataclass(frozen=True, eq=False)
class CustomMetrics:
    """The user's metrics by name, each computed on a whole set of examples.

    Attributes:
        metrics: Objects of `fedlocal.objective.metrics`, functions (outputs [n, ...], targets
            [n, ...]) -> number, or objects like those of torchmetrics. A `ModelMetric` among them
            is moved to `model_metrics`.
        strict: Whether an error in a metric ends the run. Otherwise the metric's value is None, and
            its first failure is logged.
        model_metrics: The metrics that take the model and the batches instead of outputs and
            targets.
        score_names: For each of `model_metrics`, the names of the scores that it last returned.
    """

    metrics: Mapping[str, Any] = field(default_factory=dict)
    strict: bool = False
    model_metrics: dict[str, ModelMetric] = field(default_factory=dict, init=False)
    score_names: dict[str, list[str]] = field(default_factory=dict, init=False)
    _warned_of_failure: set[str] = field(default_factory=set, init=False)
    _warned_of_batches: set[str] = field(default_factory=set, init=False)
    _summable: dict[str, bool] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        """Raise ValueError for a name that cannot be a column, or an invalid metric."""
        if not isinstance(self.metrics, Mapping):
            raise ValueError(f"metrics must be a dict of metrics by name, got {self.metrics!r}")
        for name, metric in self.metrics.items():
            if (
                not str(name).isidentifier()
                or name in RESERVED_METRIC_NAMES
                or str(name).startswith("tuned_")
            ):
                raise ValueError(
                    f"metrics: the name {name!r} cannot be used; use letters, digits and"
                    f" underscores, none of {', '.join(RESERVED_METRIC_NAMES)}, and no tuned_ at"
                    " the start"
                )
            _check_metric(name, metric)
            if isinstance(metric, ModelMetric):
                self.model_metrics[name] = metric
        # Copy the metrics, so that the caller's stateful objects stay unchanged.
        copies = {k: deepcopy(m) for k, m in self.metrics.items() if k not in self.model_metrics}
        object.__setattr__(self, "metrics", copies)

    def __iter__(self) -> Any:
        """Iterate over the names of the metrics of outputs and targets."""
        return iter(self.metrics)

    def find_direction(self, column: str) -> bool | None:
        """Return whether larger values of a metric or of its column are better; None if unknown."""
        return find_metric_direction(column, {**self.metrics, **self.model_metrics})

    def is_model_metric_score(self, name: str) -> bool:
        """Return whether a `ModelMetric` may return a score of this name, judging by its prefix."""
        return any(f"{name}_".startswith(f"{metric}_") for metric in self.model_metrics)

    def compute(self, evaluated: Evaluated, place: str) -> dict[str, float | None]:
        """Compute all metrics; None where one fails.

        Args:
            evaluated: Outputs and targets of the set.
            place: Label of the round and the evaluation set, for error messages.

        Raises:
            ValueError: A metric fails and `strict` is set.
        """
        return self.compute_all_with(lambda metric: compute_metric(metric, evaluated), place)

    def compute_one(self, name: str, evaluated: Evaluated, place: str) -> float | None:
        """Compute one metric on a set; None if it fails. `place` names the set in messages."""
        return self._try_compute(name, lambda metric: compute_metric(metric, evaluated), place)

    def warn_of_unequal_batches(self, name: str, effect: str) -> None:
        """Warn once per run that the score `name` may depend on the evaluation batches.

        `effect` is the part of the message that says how the score is computed instead.
        """
        if self is NO_METRICS or name in self._warned_of_batches:
            return
        self._warned_of_batches.add(name)
        log.warning(
            "the evaluation batches have unequal shapes, and cannot be padded for %s, so it %s and"
            " may depend on the batch size; to score whole examples, use a fedlocal.ModelMetric",
            name,
            effect,
        )

    def compute_all_with(
        self, value: Callable[[Any], float], place: str
    ) -> dict[str, float | None]:
        """Return `value(metric)` for each metric by name; None for a metric that fails.

        `place` names the round and the set in messages.
        """
        return {name: self._try_compute(name, value, place) for name in self}

    @property
    def stateful_names(self) -> list[str]:
        """Names of the metrics with a state, which may be summed over clients."""
        return [name for name in self if _is_stateful_metric(self.metrics[name])]

    def compute_states(
        self, evaluated: Evaluated, only: str | None = None
    ) -> dict[str, MetricState]:
        """Compute the state of each metric whose states can be summed over sets of examples.

        A state is {} if the model has no prediction for an example. `only` selects one metric.
        """
        names = [name for name in self.stateful_names if only in (None, name)]
        if not evaluated.is_defined:
            return {name: {} for name in names if self._summable.get(name, True)}
        states = {}
        for name in names:
            metric = self.metrics[name]
            # A metric without a value may have a state: a client has too few examples for it.
            with suppress(Exception):
                if self._is_summable(name, metric, evaluated.outputs, evaluated.targets):
                    state = _compute_metric_state(metric, evaluated.outputs, evaluated.targets)
                    states[name] = {key: value.tolist() for key, value in state.items()}
        return states

    def compute_from_states(self, name: str, states: Sequence[MetricState]) -> float | None:
        """Compute a metric from the sum of its states over several sets; None without any."""
        if not states:
            return None
        if not all(states):
            return nan
        metric = self.metrics[name]
        metric.reset()
        for key, like in metric.metric_state.items():
            total = sum(torch.tensor(state[key], dtype=like.dtype) for state in states)
            setattr(metric, key, total.to(like.device))  # type: ignore[union-attr]
        with _suppress_warnings():
            value = float(metric.compute())
        finite = all(total.isfinite().all() for total in metric.metric_state.values())
        return None if isnan(value) and finite else value

    def _is_summable(self, name: str, metric: Any, outputs: Tensor, targets: Tensor) -> bool:
        """Return whether a metric's state on a set is the sum over its halves; tested once."""
        if name in self._summable:
            return self._summable[name]
        is_single_example = len(targets) == 1
        if is_single_example:
            outputs = torch.cat([outputs, outputs])
            targets = torch.cat([targets, targets])
        half = len(targets) // 2
        halves = [
            _compute_metric_state(metric, outputs[part], targets[part])
            for part in (slice(half), slice(half, None))
        ]
        is_additive = _is_state_additive(_compute_metric_state(metric, outputs, targets), halves)
        if not is_additive:
            log.warning(
                "the metric %s cannot be summed over clients; client_%s_pooled stays empty",
                name,
                name,
            )
        if not (is_additive and is_single_example):
            # Do not cache a pass on one duplicated example: distinct examples may still fail.
            self._summable[name] = is_additive
        return is_additive

    def _try_compute(self, name: str, compute: Callable[[Any], float], place: str) -> float | None:
        """Compute one metric with `compute`; on an error, report it and return None."""
        try:
            return compute(self.metrics[name])
        except Exception as error:  # Functions of users may raise anything.
            self.report_failure(name, error, place)
            return None

    def report_failure(self, name: str, error: Exception, place: str) -> None:
        """Log the first failure of a metric, or raise ValueError if `strict` is set."""
        first_line = f"{type(error).__name__}: {error}".partition("\n")[0]
        reason = f"{place}: the metric {name} has no value: {first_line}"
        if self.strict and not isinstance(error, Undefined):
            raise ValueError(reason) from error
        if name not in self._warned_of_failure:
            self._warned_of_failure.add(name)
            log.warning("%s; its cells stay empty where it fails", reason)


NO_METRICS = CustomMetrics()


def compute_metric(metric: Any, evaluated: Evaluated) -> float:
    """Compute one metric from a model's outputs and the targets of a whole evaluation set.

    The result is NaN if the output for any example gives no prediction, as after divergence.

    Raises:
        Undefined: The metric has no value on these examples.
        TypeError: The metric does not return a number.
    """
    if not evaluated.is_defined:
        return nan
    if isinstance(metric, Metric):
        return metric.of(evaluated)
    # Copies: a function may write to what it is given.
    outputs = evaluated.outputs.clone()
    targets = evaluated.targets.clone()
    function = partial(_compute_stateful_metric, metric) if _is_stateful_metric(metric) else metric
    result = call_in_at_least_float32(function, outputs, targets)
    # Regression outputs may have diverged although none is NaN.
    defined = evaluated.rule is not None or evaluated.outputs.isfinite().all()
    if isnan(value := convert_metric_result(result)) and defined:
        raise Undefined("it returned nan")
    return value


def convert_metric_result(result: Any) -> float:
    """Return the result of a metric as a float; raise TypeError unless it is one number."""
    if isinstance(result, Tensor) and result.numel() != 1:
        raise TypeError(f"it returned a tensor {list(result.shape)}, and one number is needed")
    if result is None or isinstance(result, str):
        raise TypeError(f"it returned {result!r}, and one number is needed")
    return float(result)


def _compute_stateful_metric(metric: Any, outputs: Tensor, targets: Tensor) -> Any:
    """Compute a stateful metric on one set by calling `reset`, `update` and `compute`."""
    if hasattr(metric, "to"):
        metric = metric.to(outputs.device)
    with _suppress_warnings():
        warnings.filterwarnings("error", UNDEFINED_WARNING_PATTERN, UserWarning)
        try:
            metric.reset()
            metric.update(outputs, targets)
            return metric.compute()
        except UserWarning as reason:
            raise Undefined(str(reason)) from reason


@contextmanager
def _suppress_warnings() -> Iterator[None]:
    """Suppress warnings of torchmetrics, which would come for every client in every round."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", category=UserWarning)
        yield


def _compute_metric_state(metric: Any, outputs: Tensor, targets: Tensor) -> dict[str, Any]:
    """Reset a torchmetrics-style metric, update it once, and return its accumulated statistics.

    The result is {} if the metric has no attribute `metric_state`.
    """
    with _suppress_warnings():
        metric.reset()
        call_in_at_least_float32(metric.update, outputs.clone(), targets.clone())
    return dict(getattr(metric, "metric_state", {}))


def _is_state_additive(
    full_set_state: dict[str, Any], half_set_states: list[dict[str, Any]]
) -> bool:
    """Return whether a metric's statistics on two halves of a dataset sum to those on all of it.

    Only such a metric can be pooled over clients. Each dict holds a torchmetrics state by name. The
    result is False for an empty state, and unless corresponding values are tensors of one shape.
    """
    for key, total in full_set_state.items():
        parts = [half[key] for half in half_set_states]
        if not all(isinstance(t, Tensor) and t.shape == total.shape for t in (total, *parts)):
            return False
        if not torch.allclose(sum(map(to_float64, parts)), to_float64(total)):  # type: ignore[arg-type]
            return False
    return bool(full_set_state)


def _is_stateful_metric(metric: Any) -> bool:
    """Return whether a metric is stateful, with the interface of torchmetrics."""
    return all(callable(getattr(metric, part, None)) for part in ("update", "compute", "reset"))


def _check_metric(name: str, metric: Any) -> None:
    """Raise ValueError unless the metric is a metric object or takes two arguments."""
    if isinstance(metric, type):
        raise ValueError(
            f"metrics: {name} is the class {metric.__name__}; make an object: {metric.__name__}()"
        )
    if isinstance(metric, Metric) or _is_stateful_metric(metric):
        return
    if not callable(metric):
        raise ValueError(f"metrics: {name} is {metric!r}; it must be {ACCEPTED_METRIC_FORMS}")
    try:
        signature(metric).bind(nan, nan)
    except TypeError as error:
        form = (
            "a function (model, batches)"
            if isinstance(metric, ModelMetric)
            else ACCEPTED_METRIC_FORMS
        )
        raise ValueError(
            f"metrics: {name} must be {form}; calling it with two arguments failed: {error}"
        ) from error
    except ValueError:
        # Functions in C have no signature.
        return
