"""Validate arguments: numbers, integers, instances of a class, and known names."""

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from inspect import isabstract
from math import inf
from numbers import Integral
from typing import Any


def check_integer(key: str, value: Any, least: int | None = None, advice: str = "") -> None:
    """Raise ValueError unless `value` is an integer, and at least `least` if that is given.

    The error message begins with `key`, the name of the option, and ends with `advice`.

    >>> check_integer("rounds", 1.5, 1)
    Traceback (most recent call last):
    ValueError: rounds must be a whole number >= 1, got 1.5
    """
    whole = isinstance(value, Integral) and not isinstance(value, bool)
    if not whole or (least is not None and value < least):
        bound = "" if least is None else f" >= {least}"
        raise ValueError(f"{key} must be a whole number{bound}, got {value!r}{advice}")


def check_seed(seed: Any) -> None:
    """Raise ValueError unless the seed is a whole number that PyTorch accepts."""
    check_integer("seed", seed)
    if not -(2**63) <= seed < 2**63:
        raise ValueError(f"seed must be below 2**63, got {seed}")


def check_number(
    key: str,
    value: Any,
    advice: str = "",
    *,
    above: float | None = None,
    least: float | None = None,
    infinite: bool = False,
) -> None:
    """Raise ValueError unless `value` is a number (not a string or boolean) within the bounds.

    Args:
        key: Name of the option.
        value: Its value.
        advice: End of the message about a number outside its range.
        above: Exclusive lower bound, if any.
        least: Inclusive lower bound, if any.
        infinite: Whether a bounded number may be infinite.

    >>> check_number("lr", "0.1")
    Traceback (most recent call last):
    ValueError: lr must be a number, got '0.1'; leave the quotes out
    >>> check_number("mu", float("inf"), "; the paper tries 0.001 to 1", least=0)
    Traceback (most recent call last):
    ValueError: mu must be finite, got inf; the paper tries 0.001 to 1
    """
    if isinstance(value, str | bool) or not hasattr(value, "__float__"):
        quotes = "; leave the quotes out" if isinstance(value, str) else ""
        raise ValueError(f"{key} must be a number, got {value!r}{quotes}")
    if above is not None and not value > above:
        bound = "positive" if above == 0 else f"above {above}"
        raise ValueError(f"{key} must be {bound}, got {value}{advice}")
    if least is not None and not value >= least:
        raise ValueError(f"{key} must be >= {least}, got {value}{advice}")
    if not infinite and (above, least) != (None, None) and value == inf:
        raise ValueError(f"{key} must be finite, got {value}{advice}")


def check_types(**arguments: tuple[Any, type]) -> None:
    """Raise ValueError if an argument is neither None nor an instance of its expected class.

    Each keyword is the name of an argument to check, given as `name=(value, expected_class)`.

    >>> check_types(clock=(1.0, dict))
    Traceback (most recent call last):
    ValueError: clock must be a dict, got 1.0; write dict(...)
    """
    for key, (value, kind) in arguments.items():
        if value is not None and not isinstance(value, kind):
            article = "an" if kind.__name__[0] in "AEIOU" else "a"
            intended = _guess_intended_class(value, kind)
            advice = "" if isabstract(intended) else f"; write {intended.__name__}(...)"
            raise ValueError(f"{key} must be {article} {kind.__name__}, got {value!r}{advice}")


def _guess_intended_class(value: Any, expected_class: type) -> type:
    """Guess which class a user meant to instantiate, for the hint in a wrong-type error.

    `value` is what the user passed instead of an instance of `expected_class`, such as a class or a
    string. The result is the subclass of `expected_class` with the same name, ignoring case and the
    underscores in `value`, or `expected_class` itself if there is none.
    """
    name = getattr(value, "__name__", str(value)).replace("_", "").lower()
    classes = [expected_class]
    for each in classes:
        classes += each.__subclasses__()
    return next((each for each in classes if each.__name__.lower() == name), expected_class)


def did_you_mean(name: str, names: Iterable[str]) -> str:
    """Return a "did you mean" hint with the closest known name; "" if none is close.

    >>> did_you_mean("rign", ["ring", "star"])
    ' (did you mean ring?)'
    """
    return format_suggestions(get_close_matches(name, list(names), n=1))


def format_suggestions(names: Sequence[str]) -> str:
    """Format names as " (did you mean a or b?)"; return "" if there are none."""
    return f" (did you mean {' or '.join(names)}?)" if names else ""
