"""Compute the values of a sweep's `range(...)` in decimal arithmetic."""

from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal

from hydra.core.override_parser.types import Override, RangeSweep

from fedlocal.config.rounding import remove_float_noise


def round_ranges(
    jobs: list[list[str]], overrides: Sequence[Override], preserved_overrides: Iterable[str]
) -> list[list[str]]:
    """Return the jobs' overrides without the floating-point error of `range(...)` values.

    For example, lr=0.30000000000000004 becomes lr=0.3.

    Args:
        jobs: Overrides of each job.
        overrides: The sweep's parsed overrides, which have the ranges.
        preserved_overrides: Overrides to leave as they are. They are iterated only if some value is
            inexact.
    """
    effective = {one.get_key_element(): one for one in overrides}
    rounded = dict(
        pair for one in effective.values() for pair in _list_float_range_corrections(one)
    )
    if not rounded:
        return jobs
    for old in rounded.keys() & preserved_overrides:
        del rounded[old]
    return [[rounded.get(one, one) for one in job] for job in jobs]


def _list_float_range_corrections(override: Override) -> Iterator[tuple[str, str]]:
    """Yield (Hydra's override, exact override) for each inexact value of a float range.

    An example is ("lr=0.30000000000000004", "lr=0.3"). Other overrides yield nothing.
    """
    values = override.value()
    if not isinstance(values, RangeSweep) or isinstance(values.range(), range):
        return
    key = override.get_key_element()
    # Hydra computes the start of a sorted range.
    start = Decimal(str(remove_float_noise(values.start)))
    step = Decimal(str(values.step))
    for index, value in enumerate(values.range()):
        if (exact := float(start + index * step)) != value:
            yield f"{key}={value}", f"{key}={exact}"
