"""Parse times and bandwidths with units, such as 50ms and 100Mbit."""

from decimal import Decimal
from re import fullmatch

SECONDS_PER_UNIT = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
# Networks count bits, files bytes; all prefixes are decimal.
BYTES_PER_UNIT = {
    f"{prefix}{unit}": factor * size
    for unit, size in (("bit", 0.125), ("B", 1.0))
    for prefix, factor in (("", 1.0), ("k", 1e3), ("M", 1e6), ("G", 1e9))
}

Numbers = float | list[float]


def parse_seconds(text: str) -> Numbers:
    """Parse a duration such as "50ms", or a comma-separated list of durations, into seconds.

    Raises:
        ValueError: A part is not a number with a unit of time.

    >>> parse_seconds("50ms"), parse_seconds("0")
    (0.05, 0.0)
    """
    return _parse_quantities(text, SECONDS_PER_UNIT, "a time", "50ms")


def parse_bandwidth(text: str) -> Numbers:
    """Parse a bandwidth such as "100Mbit", or a comma-separated list, into bytes per second.

    Raises:
        ValueError: A part is not a number with a unit of bits or bytes.

    >>> parse_bandwidth("100Mbit"), parse_bandwidth("12.5MB/s")
    (12500000.0, 12500000.0)
    """
    return _parse_quantities(
        text, BYTES_PER_UNIT, "a bandwidth", "100Mbit or 12.5MB", suffix_pattern="(?:/s)?"
    )


def _parse_quantities(
    text: str, units: dict[str, float], kind: str, example: str, suffix_pattern: str = ""
) -> Numbers:
    """Parse comma-separated numbers with units into the base unit; a single one gives a float.

    Args:
        text: The quantities, such as "50ms,1s".
        units: Size of each accepted unit in the base unit.
        kind: Name of the quantity for the error message, such as "a time".
        example: A valid text for the error message.
        suffix_pattern: Regular expression for the text after the unit, such as an optional "/s".
    """
    numbers = [
        _parse_quantity(part.strip(), units, kind, example, suffix_pattern)
        for part in text.split(",")
    ]
    return numbers[0] if len(numbers) == 1 else numbers


def _parse_quantity(
    text: str, units: dict[str, float], kind: str, example: str, suffix_pattern: str
) -> float:
    """Parse a number with a unit, and convert it to the base unit.

    Args:
        text: The quantity, such as "50ms".
        units: Size of each accepted unit in the base unit.
        kind: Name of the quantity for the error message, such as "a time".
        example: A valid text for the error message.
        suffix_pattern: Regular expression for the text after the unit.
    """
    if text == "0":
        return 0.0
    match = fullmatch(rf"(\d+\.?\d*|\.\d+)(e[+-]?\d+)? *({'|'.join(units)}){suffix_pattern}", text)
    if match is None:
        raise ValueError(
            f"{text!r} is not {kind}: write a number and one of {', '.join(units)}, as in {example}"
        )
    # A product of floats would make 9ms differ from 0.009.
    return float(Decimal(str(float(match[1] + (match[2] or "")))) * Decimal(str(units[match[3]])))
