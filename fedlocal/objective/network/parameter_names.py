"""Select a model's parameters by patterns of their names, or by keywords such as `last_layer`."""

from collections.abc import Callable, Iterable, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from itertools import chain

from torch import nn

BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
NORMS = (*BATCH_NORMS, nn.LayerNorm, nn.GroupNorm)


# Keywords that select parameters in any model. A parameter or module of that name has priority.
LAYER_KEYWORDS: dict[str, Callable[[nn.Module], list[str]]] = {
    "last_layer": lambda model: _group_parameter_names_by_module(model)[-1],
    "first_layers": lambda model: [*chain(*_group_parameter_names_by_module(model)[:-1])],
    "norm_layers": lambda model: [*chain(*_group_parameter_names_by_module(model, NORMS))],
}


def _group_parameter_names_by_module(
    model: nn.Module, module_type: type | tuple[type, ...] = nn.Module
) -> list[list[str]]:
    """Return a list of full parameter names for each module of type `module_type`, in model order.

    A list omits the parameters of submodules, and modules without parameters get no list.
    """
    found = [
        [f"{place}.{name}".removeprefix(".") for name, _ in module.named_parameters(recurse=False)]
        for place, module in model.named_modules()
        if isinstance(module, module_type)
    ]
    return [names for names in found if names]


def match_pattern(pattern: str, names: Iterable[str]) -> set[str]:
    """Return the names that match a glob pattern, or that lie in a module that matches it."""
    return {n for n in names if fnmatchcase(n, pattern) or fnmatchcase(n, f"{pattern}.*")}


def match_parameter_names(
    setting_name: str, patterns: Sequence[str], names: Iterable[str], model: nn.Module | None = None
) -> list[str]:
    """Return the parameter names that match a glob pattern, or lie in a module that matches one.

    The result keeps the order of `names`. `setting_name`, such as "frozen", is for error messages.
    With a `model`, a pattern may also be one of the `LAYER_KEYWORDS`.

    >>> parameter_names = ["body.0.weight", "head.weight", "head.bias"]
    >>> match_parameter_names("frozen", ["body", "head.b*"], parameter_names)
    ['body.0.weight', 'head.bias']
    >>> mlp = nn.Sequential(nn.Linear(2, 3), nn.ReLU(), nn.Linear(3, 1))
    >>> match_parameter_names("personal", ["last_layer"], dict(mlp.named_parameters()), mlp)
    ['2.weight', '2.bias']

    Raises:
        ValueError: A pattern is not a string, or matches nothing.
    """
    names = list(names)
    matched = set()
    if not isinstance(patterns, Sequence) or not all(isinstance(each, str) for each in patterns):
        examples = patterns if isinstance(patterns, Iterable) else ["head"]
        raise ValueError(
            f"{setting_name} must be a list of patterns, each a string, got {patterns!r}; for"
            f" example {setting_name}={[str(each) for each in examples]}"
        )
    for pattern in patterns:
        matches = match_pattern(pattern, names)
        if not matches and model is not None and pattern in LAYER_KEYWORDS:
            matches = {*LAYER_KEYWORDS[pattern](model)}
            if not matches:
                raise ValueError(f"{setting_name}={pattern}: the model has no such layer")
        if not matches:
            suggestions = get_close_matches(pattern, names, n=3, cutoff=0.3) or names[:3]
            raise ValueError(
                f"{setting_name}: no parameter matches {pattern!r}; there are"
                f" {', '.join(suggestions)}, ..."
            )
        matched |= matches
    return [name for name in names if name in matched]
