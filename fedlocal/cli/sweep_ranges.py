"""Compute the values of a sweep's `range(...)` in decimal arithmetic."""

from collections.abc import Iterator, Sequence
from decimal import Decimal
from math import isclose

from hydra.core.override_parser.types import Override, RangeSweep


def round_ranges(jobs: list[list[str]], overrides: Sequence[Override]) -> list[list[str]]:
    """Return the jobs' overrides without the floating-point error of `range(...)` values.

    For example, lr=0.30000000000000004 becomes lr=0.3.

    Args:
        jobs: Overrides of each job.
        overrides: The sweep's parsed overrides, which have the ranges.
    """
    effective = {one.get_key_element(): one for one in overrides}
    rounded = dict(
        pair for one in effective.values() for pair in _list_float_range_corrections(one)
    )
    return [[rounded.get(one, one) for one in job] for job in jobs]


def _list_float_range_corrections(override: Override) -> Iterator[tuple[str, str]]:
    """Yield (Hydra's override, exact override) for each inexact value of a float range.

    An example is ("lr=0.30000000000000004", "lr=0.3"). Other overrides yield nothing.
    """
    values = override.value()
    if not isinstance(values, RangeSweep) or isinstance(values.range(), range):
        return
    key = override.get_key_element()
    start = _recover_decimal(values.start or 0.0)
    step = Decimal(str(values.step))
    for index, value in enumerate(values.range()):
        if (exact := float(start + index * step)) != value:
            yield f"{key}={value}", f"{key}={exact}"


def _recover_decimal(start: float) -> Decimal:
    """Return the intended start of a range, which Hydra's `sort` computes in binary arithmetic.

    >>> _recover_decimal(0.35 - 0.1), _recover_decimal(1 / 3)
    (Decimal('0.25'), Decimal('0.3333333333333333'))
    """
    short = float(f"{start:.8g}")
    return Decimal(str(short if isclose(short, start, rel_tol=1e-13) else start))
