"""Limits on the size of a sweep, which are checked before its jobs are listed."""

from collections.abc import Sequence
from math import ceil, prod

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import ChoiceSweep, Override, RangeSweep

from fedlocal.config.errors import ConfigError

# Jobs of a sweep. Their list takes about a gigabyte, and the shortest jobs take a day.
MAX_JOBS = 1_000_000
# Points of Optuna's grid sampler, which lists all of them and runs only `n_trials`.
MAX_GRID_POINTS = 100_000_000
# Options of Hydra that list all combinations, with their limits. The default checks for itself.
_LIMITS = {"hydra/sweeper=basic": MAX_JOBS, "hydra/sweeper/sampler=grid": MAX_GRID_POINTS}


def check_sweep_size(overrides: Sequence[Override], limit: int = MAX_JOBS) -> None:
    """Raise ConfigError if the overrides have more combinations than the limit."""
    counts = {one.get_key_element(): _count_values(one) for one in overrides}
    if (total := prod(counts.values())) > limit:
        factors = " x ".join(f"{count:,} of {key}" for key, count in counts.items() if count > 1)
        raise ConfigError(
            f"the sweep has {total:,} combinations ({factors}), and the limit is {limit:,}; give"
            " fewer values, or sample them with hydra/sweeper=optuna and its default sampler"
        )


def check_other_sweepers(arguments: Sequence[str]) -> None:
    """Raise ConfigError if a command gives Hydra's or Optuna's grid too many combinations."""
    for option in _LIMITS.keys() & {*arguments}:
        settings = [one for one in arguments if "=" in one and not one.startswith("-")]
        check_sweep_size(OverridesParser.create().parse_overrides(settings), _LIMITS[option])


def _count_values(override: Override) -> int:
    """Return the number of values of an override, without listing those of a range."""
    value = override.value()
    if isinstance(value, RangeSweep) and value.step:
        assert value.start is not None and value.stop is not None
        count = (value.stop - value.start) / value.step
        # Rounding keeps 0.3 / 0.1 at three values, and an infinite range is past every limit.
        return ceil(round(min(max(1, count), 1e18), 6))
    # A glob counts as one value: it has no more than a group has options.
    return len(value.list) if isinstance(value, ChoiceSweep) else 1
