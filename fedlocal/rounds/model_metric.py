"""A metric that calls the model itself."""

from collections.abc import Callable, Iterable
from functools import update_wrapper
from typing import Any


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
