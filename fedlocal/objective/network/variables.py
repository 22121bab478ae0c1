"""Read the global and closure variables that the code of a model or a loss names directly."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from inspect import getclosurevars, unwrap
from itertools import islice
from types import SimpleNamespace
from typing import Any

# Items of a container that are read.
_MAX_CONTAINER_ITEMS = 64


def select_third_party_callables(callables: Iterable[Any]) -> list[Any]:
    """Return the layers and loss functions defined outside of torch, torchvision and fedlocal."""
    packages = (
        (part, str(getattr(part, "__module__", "")).partition(".")[0]) for part in callables
    )
    return [part for part, name in packages if name not in ("torch", "torchvision", "fedlocal")]


def read_global_and_closure_numbers(callables: Iterable[Any]) -> dict[str, float]:
    """Return the numeric global and closure variables that layers or losses refer to, by name.

    Comparing the results before and after a training step reveals hidden state, such as a global
    call counter.
    """
    numbers: dict[str, float] = {}
    for part in callables:
        function = part.func if isinstance(part, partial) else getattr(part, "forward", part)
        for candidate in (function, type(function).__call__):
            # Only Python functions have variables, and a closure's cell may be empty.
            with suppress(TypeError, ValueError):
                found = getclosurevars(unwrap(candidate))
                for name, value in {**found.globals, **found.nonlocals}.items():
                    numbers.update(_list_numbers(name, value))
    return numbers


def _list_numbers(name: str, value: Any) -> Iterator[tuple[str, float]]:
    """Yield (path, number) for each int or float in the variable `name`, skipping NaN.

    The value may itself be a number. Of a list, dict or namespace, the first 64 items are read,
    with paths such as `counts[0]`.
    """
    value = vars(value) if isinstance(value, SimpleNamespace) else value
    named = [(name, value)]
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        named = [(f"{name}[{key!r}]", one) for key, one in islice(items, _MAX_CONTAINER_ITEMS)]
    return ((path, one) for path, one in named if type(one) in (int, float) and one == one)
