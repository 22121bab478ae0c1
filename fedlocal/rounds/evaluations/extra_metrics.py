"""The metrics that a run computes besides loss and accuracy, and the class `ModelMetric`."""

import re
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial, update_wrapper
from itertools import product
from math import isnan, nan
from typing import Any

import torch
from torch import Tensor

from fedlocal.objective.metrics import Evaluated, Metric, Undefined
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.rounds.evaluations.columns import find_metric_direction
from fedlocal.utils.machine.device import to_float64
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.user_code import read_signature

log = get_logger(__name__)

# State of a metric after one set of examples: numbers or nested lists of them, by name.
MetricState = dict[str, Any]
# Values by metric, None where one is not defined: loss, accuracy, and custom metrics.
Scores = dict[str, float | None]
RESERVED_METRIC_NAMES = ("loss", "accuracy")
# Pattern of the warnings that torchmetrics gives when it returns 0 or 1 for an undefined value.
UNDEFINED_WARNING_PATTERN = ".*(meaningless|is undefined)"
ACCEPTED_METRIC_FORMS = (
    "a function (outputs, targets) -> number, or an object with update, compute and reset"
)


class ModelMetric:
    """A metric that calls the model, such as the word error rate of generated text.

    Give it in `simulate(metrics=...)`, or use the class as a decorator and name the function in a
    `_target_`. It runs on the test set, the validation set and each client's test examples.

    Args:
        function: `function(model, batches)` returns a number, or a dict of numbers. The metric NAME
            then has the column test_NAME, or test_NAME_KEY for each key. The model is in eval mode
            and without gradients, and changes to it do not last. The batches are on the model's
            device, and can be iterated repeatedly.
        higher_is_better: Whether larger values are better. By default the function's attribute of
            this name decides, or else the column's name.

    >>> import fedlocal, torch
    >>> @fedlocal.ModelMetric
    ... def count_rows(model, batches):
    ...     return sum(len(model(x)) for x, _ in batches)
    >>> data = torch.randn(20, 2), torch.arange(20) % 3
    >>> options = {"test": data, "metrics": {"rows": count_rows}, "device": "cpu"}
    >>> result = fedlocal.simulate(torch.nn.Linear(2, 3), [data], fedlocal.Method(), 1, **options)
    >>> result.history[-1]["test_rows"]
    20.0
    """

    def __init__(self, function: Callable[..., Any], higher_is_better: bool | None = None) -> None:
        if not callable(function) or isinstance(function, type):
            raise ValueError(f"ModelMetric needs a function f(model, batches), got {function!r}")
        if higher_is_better is None:
            higher_is_better = getattr(function, "higher_is_better", None)
        if not isinstance(higher_is_better, bool | None):
            raise ValueError(f"higher_is_better must be True or False, got {higher_is_better!r}")
        update_wrapper(self, function, updated=())
        self.function = function
        self.higher_is_better = higher_is_better

    def __call__(self, model: Any, batches: Iterable[Any], **options: Any) -> Any:
        """Call the function; `options` are its further arguments."""
        return self.function(model, batches, **options)


@dataclass(frozen=True, eq=False)
class CustomMetrics:
    """The user's metrics by name, each computed on a whole set of examples.

    Attributes:
        metrics: Objects of `fedlocal.objective.metrics`, functions (outputs [n, ...], targets
            [n, ...]) -> number or dict of numbers, or objects like those of torchmetrics. A
            `ModelMetric` among them is moved to `model_metrics`, and a `MetricCollection` is
            replaced by its members.
        strict: Whether an error in a metric ends the run. Otherwise the metric's value is None, and
            its first failure is logged.
        model_metrics: The metrics that take the model and the batches instead of outputs and
            targets.
        score_names: For each metric, the names of the scores that it has returned.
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
        members = _expand_collections(self.metrics)
        # Copy the metrics, so that the caller's stateful objects stay unchanged.
        copies = {k: deepcopy(m) for k, m in members.items() if k not in self.model_metrics}
        object.__setattr__(self, "metrics", copies)

    def __iter__(self) -> Any:
        """Iterate over the names of the metrics of outputs and targets."""
        return iter(self.metrics)

    def find_direction(self, column: str) -> bool | None:
        """Return whether larger values of a metric or of its column are better; None if unknown."""
        return find_metric_direction(column, {**self.metrics, **self.model_metrics})

    @property
    def user_names(self) -> list[str]:
        """Names of the metrics that are not built in, and so may return a dict."""
        plain = (name for name in self if not isinstance(self.metrics[name], Metric))
        return [*plain, *self.model_metrics]

    def is_user_score(self, score: str) -> bool:
        """Return whether a user's metric may return a score of this name, judging by its prefix."""
        return any(f"{score}_".startswith(f"{name}_") for name in self.user_names)

    def find_source(self, score: str) -> str:
        """Return the name of the metric that gives a score, judging by its prefix; or ""."""
        names = (one for one in (*self, *self.model_metrics) if f"{score}_".startswith(f"{one}_"))
        return max(names, key=len, default="")

    def list_score_names(self, *names: str) -> list[str]:
        """List the scores that these metrics have returned; before that, a metric's own name."""
        return [score for name in names for score in self.score_names.get(name, [name])]

    def can_return(self, score: str) -> bool:
        """Return False for the name of an entry of a metric that has returned one number."""
        name = self.find_source(score)
        return score == name or self.score_names.get(name) != [name]

    def align_scores(
        self, by_model: Sequence[Scores], prefixes: Sequence[str] = ("",)
    ) -> list[Scores]:
        """Give a failed or diverged model the keys that a metric has returned for other models.

        Until a metric's keys are known, such a model has None or NaN under the metric's name.
        `prefixes` are the texts that may precede that name in `by_model`.
        """
        aligned = [*map(dict, by_model)]
        found = dict.fromkeys(score for scores in by_model for score in scores)
        for prefix, name in product(prefixes, self.user_names):
            whole = prefix + name
            keys = [key for key in found if key.startswith(f"{whole}_")]
            keys = [key for key in keys if self.find_source(key.removeprefix(prefix)) == name]
            for scores in aligned:
                value = scores.get(whole, 0.0)
                if keys and (value is None or isnan(value)) and scores.keys().isdisjoint(keys):
                    scores.update(dict.fromkeys(keys, scores.pop(whole)))
        return aligned

    def compute(self, evaluated: Evaluated, place: str) -> Scores:
        """Compute all metrics; None where one fails.

        `place` names the round and the set in messages.

        Raises:
            ValueError: A metric fails and `strict` is set.
        """
        scores: Scores = {}
        for name in self:
            scores |= self.compute_one(name, evaluated, place)
        return scores

    def compute_one(self, name: str, evaluated: Evaluated, place: str) -> Scores:
        """Compute one metric's scores on a set; None if it fails. `place` names the set."""
        if not evaluated.is_defined:
            return dict.fromkeys(self.list_score_names(name), nan)
        metric = self.metrics[name]
        # Regression outputs may have diverged although none is NaN.
        has_diverged = evaluated.rule is None and not evaluated.outputs.isfinite().all()
        keeps_nan = has_diverged or isinstance(metric, Metric)
        return self.collect_scores(name, partial(_call_metric, metric, evaluated), place, keeps_nan)

    def collect_scores(
        self, name: str, call: Callable[[], Any], place: str, keeps_nan: bool = False
    ) -> Scores:
        """Call a metric, and return its scores by name; on an error, report it and give None.

        Args:
            name: The metric's name.
            call: Returns the metric's result, a number or a dict of numbers.
            place: Label of the round and the evaluation set, for error messages.
            keeps_nan: Whether NaN means divergence. Otherwise such a score is undefined.
        """
        others = {*self, *self.model_metrics} - {name}
        used_names = {*others, *self.list_score_names(*others)}
        try:
            scores = _convert_to_named_scores(name, call(), used_names)
        except Exception as error:  # Functions of users may raise anything.
            self.report_failure(name, error, place)
            return dict.fromkeys(self.list_score_names(name))
        self.score_names[name] = [*dict.fromkeys([*self.score_names.get(name, ()), *scores])]
        for key, value in scores.items():
            if value is not None and isnan(value) and not keeps_nan:
                self.report_failure(key, Undefined("it returned nan"), place)
                scores[key] = None
        return scores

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

    def compute_all_with(self, value: Callable[[Any], float], place: str) -> Scores:
        """Return `value(metric)` for each metric by name; None for a metric that fails.

        `place` names the round and the set in messages.
        """
        scores: Scores = {}
        for name, metric in self.metrics.items():
            scores |= self.collect_scores(name, partial(value, metric), place, keeps_nan=True)
        return scores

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

    def compute_from_states(self, score: str, states: Sequence[MetricState]) -> float | None:
        """Compute a score from the sum of its metric's states on several sets; None without any."""
        if not states:
            return None
        if not all(states):
            return nan
        name = self.find_source(score)
        metric = self.metrics[name]
        metric.reset()
        for key, like in metric.metric_state.items():
            total = sum(torch.tensor(state[key], dtype=like.dtype) for state in states)
            setattr(metric, key, total.to(like.device))  # type: ignore[union-attr]
        with _suppress_warnings():
            scores = self.collect_scores(name, metric.compute, "pooled clients", keeps_nan=True)
        value = scores.get(score)
        finite = all(total.isfinite().all() for total in metric.metric_state.values())
        return None if value is None or (isnan(value) and finite) else value

    def _is_summable(self, name: str, metric: Any, outputs: Tensor, targets: Tensor) -> bool:
        """Return whether a metric's state on a set is the sum over its halves; tested once."""
        if name in self._summable:
            return self._summable[name]
        is_single_example = len(targets) == 1
        if is_single_example:
            outputs = torch.cat([outputs, outputs])
            targets = torch.cat([targets, targets])
        middle = len(targets) // 2
        halves = [
            _compute_metric_state(metric, outputs[part], targets[part])
            for part in (slice(middle), slice(middle, None))
        ]
        whole = _compute_metric_state(metric, outputs, targets)
        is_additive = bool(whole) and all(
            _is_sum_of(total, [half[key] for half in halves]) for key, total in whole.items()
        )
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

    def report_failure(self, name: str, error: Exception, place: str) -> None:
        """Log the first failure of a metric, or raise ValueError if `strict` is set."""
        first_line = f"{type(error).__name__}: {error}".partition("\n")[0]
        reason = f"{place}: the metric {name} has no value: {first_line}"
        if self.strict and not isinstance(error, Undefined):
            raise ValueError(reason) from error
        if name not in self._warned_of_failure:
            self._warned_of_failure.add(name)
            log.warning("%s; its cells stay empty where it fails", reason)


def compute_metric(metric: Any, evaluated: Evaluated) -> float:
    """Compute a metric of one number from a model's outputs and the targets of a whole set.

    The result is NaN if the output for any example gives no prediction, as after divergence.

    Raises:
        Undefined: The metric has no value on these examples.
        TypeError: The metric does not return a number.
    """
    return _convert_metric_result(_call_metric(metric, evaluated)) if evaluated.is_defined else nan


def compute_metric_scores(metric: Any, evaluated: Evaluated) -> Scores:
    """Compute a metric that may return a dict, for a trial; its errors are left to the caller."""
    return _convert_to_named_scores("trial", _call_metric(metric, evaluated), ())


def _call_metric(metric: Any, evaluated: Evaluated) -> Any:
    """Return whatever a metric of outputs and targets gives on a whole set."""
    if isinstance(metric, Metric):
        return metric.of(evaluated)
    # Copies: a function may write to what it is given.
    outputs = evaluated.outputs.clone()
    targets = evaluated.targets.clone()
    function = partial(_compute_stateful_metric, metric) if _is_stateful_metric(metric) else metric
    return call_in_at_least_float32(function, outputs, targets)


def _convert_to_named_scores(name: str, result: Any, used_names: Collection[str]) -> Scores:
    """Convert the result of the metric `name`, a number or a dict, to scores by column name.

    A dict gives one score `<name>_<key>` per entry.

    Raises:
        ValueError: Such a name is invalid, repeated, or already taken (`used_names`).

    >>> _convert_to_named_scores("rank", {"ndcg@10": 0.5}, ())
    {'rank_ndcg_10': 0.5}
    """
    if not isinstance(result, Mapping):
        return {name: _convert_metric_result(result)}
    if not result:
        raise Undefined("it returned an empty dict")
    scores: Scores = {}
    for key, value in result.items():
        score_name = _name_score(name, key, scores, used_names)
        try:
            scores[score_name] = None if value is None else _convert_metric_result(value)
        except TypeError as error:
            raise TypeError(f"its key {key!r} is no number; leave that key out") from error
    return scores


def _name_score(name: str, key: object, *used_names: Collection[str]) -> str:
    """Return the name of a metric's entry `key`; raise ValueError if it is invalid or taken."""
    score_name = re.sub(r"\W", "_", f"{name}_{key}")
    if not score_name.isidentifier() or any(score_name in names for names in used_names):
        raise ValueError(f"its key {key!r} cannot have the name {score_name}; choose another key")
    return score_name


def _expand_collections(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each `MetricCollection` of torchmetrics by its members, named `<name>_<key>`.

    Each member then has its own direction and pooled value. A collection would also keep one
    state for all members whose states happen to be equal on the first set.
    """
    collection = getattr(sys.modules.get("torchmetrics"), "MetricCollection", None)
    members = dict[str, Any]()
    for name, metric in metrics.items():
        if type(metric) is not collection:
            members[name] = metric
            continue
        for key, member in metric.items():
            try:
                members[_name_score(name, key, members, metrics)] = member
            except ValueError as error:
                raise ValueError(f"metrics: {name}: {error}") from error
    return members


def _convert_metric_result(result: Any) -> float:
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


def _is_sum_of(total: Any, parts: list[Any]) -> bool:
    """Return whether `total` and `parts` are tensors of one shape, and the parts add up to it."""
    if not all(isinstance(t, Tensor) and t.shape == total.shape for t in (total, *parts)):
        return False
    return torch.allclose(sum(map(to_float64, parts)), to_float64(total))  # type: ignore[arg-type]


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
        read_signature(metric).bind(nan, nan)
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


NO_METRICS = CustomMetrics()
