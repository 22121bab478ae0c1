"""Recognize settings such as 0.30000000000000004, which ranges gave in earlier versions."""

from math import isclose
from typing import Any

from fedlocal.utils.escaping import is_number


def round_setting(value: Any) -> Any:
    """Return the short decimal from which a float differs only by rounding; else the value.

    >>> [round_setting(value) for value in (0.1 + 0.2, 1 / 3, 1 - 1e-14, "a")]
    [0.3, 0.3333333333333333, 0.99999999999999, 'a']
    """
    if not isinstance(value, float) or value.is_integer() or float(f"{value:.14g}") == value:
        return value
    short = float(f"{value:.8g}")
    return short if isclose(short, value, rel_tol=1e-13) else value


def round_override(override: str) -> str:
    """Return an override with `round_setting` applied to its value.

    >>> round_override("lr=0.30000000000000004"), round_override("K=3")
    ('lr=0.3', 'K=3')
    """
    key, _, text = override.partition("=")
    if "." not in text or not is_number(text):
        return override
    rounded = round_setting(float(text))
    return override if rounded == float(text) else f"{key}={rounded}"
