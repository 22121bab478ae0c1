"""Recognize settings such as 0.30000000000000004, which ranges gave in earlier versions."""

from decimal import Decimal
from functools import cache
from itertools import product
from math import frexp, isclose, ldexp
from typing import Any

from fedlocal.utils.escaping import is_number

# A range's residue of zero is below this bound, and has at most this many significant bits.
_LARGEST_RESIDUE = 1e-12
_RESIDUE_BITS = 8
# Sums of 28 digits err by less than this share of the step.
_DECIMAL_ERROR = 1e-24


def remove_float_noise(value: Any) -> Any:
    """Remove floating-point noise from a config value, as in 0.30000000000000004 -> 0.3.

    Values that are not within rounding error of a short decimal are returned unchanged.

    >>> [remove_float_noise(value) for value in (0.1 + 0.2, 1 / 3, 1 - 1e-14, "a")]
    [0.3, 0.3333333333333333, 0.99999999999999, 'a']
    """
    if not isinstance(value, float) or value.is_integer():
        return value
    if abs(value) < _LARGEST_RESIDUE and (
        _is_zero_with_binary_roundoff(value) or _is_zero_with_decimal_roundoff(value)
    ):
        return 0.0
    if float(f"{value:.14g}") == value:
        return value
    short = float(f"{value:.8g}")
    return short if isclose(short, value, rel_tol=1e-13) else value


def _is_zero_with_binary_roundoff(value: float) -> bool:
    """Return whether a tiny number is a zero of Hydra's `range(...)` spoiled by binary rounding.

    Such an error is a few units in the last place of the range's step, so it has few significant
    bits. Hydra's 28-digit decimal sums then alter its last digits. The test is therefore that the
    value is near, but not equal to, a short binary fraction. Intended values fail it: 1e-17 is not
    near one, and the machine epsilon equals one.
    """
    mantissa, exponent = frexp(value)
    fraction = ldexp(round(ldexp(mantissa, _RESIDUE_BITS)), exponent - _RESIDUE_BITS)
    spellings = (float(f"{fraction:.{digits}e}") for digits in range(17))
    return isclose(value, fraction, rel_tol=1e-8) and value not in spellings


@cache
def _is_zero_with_decimal_roundoff(value: float) -> bool:
    """Return whether a tiny number is a zero of Hydra's `range(...)` spoiled by decimal rounding.

    Hydra adds the step with 28 decimal digits, so `range(-0.2,0.1,0.1)` gives 2.6e-29 instead of 0.
    The test tries every step of up to three significant digits, to see if adding it can leave
    `value`.
    """
    for digits, power in product(range(-999, 1000), range(1, 10)):
        step = digits / 10**power
        if abs(value) < _DECIMAL_ERROR * abs(step):
            exact = Decimal(step)
            # Unary plus rounds to 28 digits.
            if +exact != exact and float(Decimal(value) - exact + exact) == value:
                return True
    return False


def remove_float_noise_from_override(override: str) -> str:
    """Return a "key=value" override with floating-point noise removed from its value.

    >>> remove_float_noise_from_override("lr=0.30000000000000004")
    'lr=0.3'
    >>> remove_float_noise_from_override("K=3")
    'K=3'
    """
    key, _, text = override.partition("=")
    if "." not in text or not is_number(text):
        return override
    rounded = remove_float_noise(float(text))
    return override if rounded == float(text) else f"{key}={rounded}"
