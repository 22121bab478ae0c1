"""Compute the values of a sweep's `range(...)` in decimal arithmetic."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from pathlib import Path

from hydra.core.override_parser.types import Override, RangeSweep

from fedlocal.config.rounding import round_override, round_setting
from fedlocal.jobs.provenance import load_origin
from fedlocal.utils.run_layout import ORIGIN


def round_ranges(
    jobs: list[list[str]], overrides: Sequence[Override], sweep: Path, is_numbered: bool
) -> list[list[str]]:
    """Return Hydra's jobs with 0.3 in place of a range's 0.30000000000000004.

    Args:
        jobs: Overrides of each job.
        overrides: Overrides of the sweep.
        sweep: Its folder, which may hold runs.
        is_numbered: Whether `placed` will match the jobs with these runs.
    """
    effective = {one.get_key_element(): one for one in overrides}
    rounded = dict(pair for one in effective.values() for pair in _list_corrections(one))
    if not rounded:
        return jobs
    # A stored value stays if its run would not be found: 2.8e-17 is not recognizable as 0.
    unmatched = {old for old in rounded if not is_numbered or round_override(old) != rounded[old]}
    for old in unmatched.intersection(_read_stored_overrides(sweep)) if unmatched else ():
        del rounded[old]
    return [[rounded.get(one, one) for one in job] for job in jobs]


def _list_corrections(override: Override) -> Iterator[tuple[str, str]]:
    """Yield each inexact override that Hydra makes of a range, with the exact one."""
    values = override.value()
    if not isinstance(values, RangeSweep) or isinstance(values.range(), range):
        return
    key = override.get_key_element()
    # Hydra computes the start of a sorted range.
    start = Decimal(str(round_setting(values.start)))
    step = Decimal(str(values.step))
    for index, value in enumerate(values.range()):
        if (exact := float(start + index * step)) != value:
            yield f"{key}={value}", f"{key}={exact}"


def _read_stored_overrides(sweep: Path) -> Iterator[str]:
    for path in sweep.rglob(ORIGIN):
        # A job reports its own damaged file.
        with suppress(ValueError):
            yield from load_origin(path.parent).overrides
