"""Validate arguments, also with units, and define the errors that several layers share."""

from collections.abc import Iterable, Sequence
from decimal import Decimal
from difflib import get_close_matches
from inspect import isabstract
from math import inf
from numbers import Integral
from re import fullmatch
from typing import Any

SECONDS_PER_UNIT = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
# Networks count bits, files bytes; all prefixes are decimal.
BYTES_PER_UNIT = {
    f"{prefix}{unit}": factor * size
    for unit, size in (("bit", 0.125), ("B", 1.0))
    for prefix, factor in (("", 1.0), ("k", 1e3), ("M", 1e6), ("G", 1e9))
}

Numbers = float | list[float]


class HookError(ValueError):
    """Raised when a method that a user's class overrides returns a result that is invalid.

    The command line prints the message without a traceback.
    """


class RankError(RuntimeError):
    """Raised when another process of a run, a rank or an engine's node, fails or does not reply.

    The command line prints the message without a traceback.
    """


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

    `above` is an exclusive lower bound and `least` an inclusive one. A bounded number must be
    finite unless `infinite` is set. A message about the range of option `key` ends with `advice`.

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
            # The user may have given a subclass or its name in place of an instance.
            name = getattr(value, "__name__", str(value)).replace("_", "").lower()
            classes = [kind]
            for each in classes:
                classes += each.__subclasses__()
            intended = next((each for each in classes if each.__name__.lower() == name), kind)
            advice = "" if isabstract(intended) else f"; write {intended.__name__}(...)"
            raise ValueError(f"{key} must be {article} {kind.__name__}, got {value!r}{advice}")


def did_you_mean(name: str, names: Iterable[str]) -> str:
    """Return a "did you mean" hint with the closest known name; "" if none is close.

    >>> did_you_mean("rign", ["ring", "star"])
    ' (did you mean ring?)'
    """
    return format_suggestions(get_close_matches(name, list(names), n=1))


def format_suggestions(names: Sequence[str]) -> str:
    """Format names as " (did you mean a or b?)"; return "" if there are none."""
    return f" (did you mean {' or '.join(names)}?)" if names else ""


def parse_seconds(text: str) -> Numbers:
    """Parse a duration such as "50ms", or a comma-separated list of durations, into seconds.

    >>> parse_seconds("50ms"), parse_seconds("0")
    (0.05, 0.0)
    """
    return _parse_quantities(text, SECONDS_PER_UNIT, "a time", "50ms")


def parse_bandwidth(text: str) -> Numbers:
    """Parse a bandwidth such as "100Mbit", or a comma-separated list, into bytes per second.

    >>> parse_bandwidth("100Mbit"), parse_bandwidth("12.5MB/s")
    (12500000.0, 12500000.0)
    """
    return _parse_quantities(text, BYTES_PER_UNIT, "a bandwidth", "100Mbit or 12.5MB", "(?:/s)?")


def _parse_quantities(
    text: str, units: dict[str, float], kind: str, example: str, suffix_pattern: str = ""
) -> Numbers:
    """Parse comma-separated numbers with units into the base unit; a single one gives a float.

    `units` has the size of each unit in the base unit, and `suffix_pattern` matches what may follow
    a unit. `kind` and `example` are for the error message.
    """
    pattern = rf"(\d+\.?\d*|\.\d+)(e[+-]?\d+)? *({'|'.join(units)}){suffix_pattern}"
    numbers = list[float]()
    for part in map(str.strip, text.split(",")):
        if part == "0":
            numbers.append(0.0)
        elif match := fullmatch(pattern, part):
            number = float(match[1] + (match[2] or ""))
            # A product of floats would make 9ms differ from 0.009.
            numbers.append(float(Decimal(str(number)) * Decimal(str(units[match[3]]))))
        else:
            raise ValueError(
                f"{part!r} is not {kind}: write a number and one of {', '.join(units)}, as in"
                f" {example}"
            )
    return numbers[0] if len(numbers) == 1 else numbers


class MethodError(HookError):
    """A mistake in a user's `fedlocal.Method`; the CLI prints the message without a traceback.

    Attributes:
        is_located: Whether the message already names the hook, the client and the round.
    """

    is_located = False


def list_causes(error: BaseException) -> list[BaseException]:
    """Return an error followed by its chain of `__cause__` errors, stopping at any cycle."""
    causes = [error]
    while (earlier := causes[-1].__cause__) is not None and earlier not in causes:
        causes.append(earlier)
    return causes
