"""Limits on the size of a sweep, which are checked before its jobs are listed."""

import sys
from collections.abc import Sequence
from math import ceil, prod
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import ChoiceSweep, IntervalSweep, Override, RangeSweep
from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import report_user_error
from fedlocal.config.errors import ConfigError

# Jobs of a sweep. Their list takes about a gigabyte, and the shortest jobs take a day.
MAX_JOBS = 1_000_000
# Points of Optuna's grid sampler, which lists all of them and runs only `n_trials`.
MAX_GRID_POINTS = 100_000_000
# Sweepers and samplers that list all combinations, with their limits. The default checks itself.
_LIMITS = {
    "hydra._internal.core_plugins.basic_sweeper.BasicSweeper": MAX_JOBS,
    "optuna.samplers.GridSampler": MAX_GRID_POINTS,
}


def check_sweep_size(overrides: Sequence[Override], limit: int = MAX_JOBS) -> None:
    """Raise ConfigError if the overrides have more combinations than the limit."""
    counts = {one.get_key_element(): _count_sweep_values(one) for one in overrides}
    if (total := prod(counts.values())) > limit:
        factors = " x ".join(f"{count:,} of {key}" for key, count in counts.items() if count > 1)
        raise ConfigError(
            f"the sweep has {total:,} combinations ({factors}), and the limit is {limit:,}; give"
            " fewer values, or sample them with hydra/sweeper=optuna and its default sampler"
        )


class SweepSize(Callback):
    """Hydra callback that ends the command if a Hydra or Optuna grid has too many points."""

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """End the command if the grid has too many combinations."""
        sweeper = config.hydra.sweeper
        limit = _LIMITS.get((sweeper.get("sampler") or sweeper).get("_target_"))
        if limit is None:
            return
        given: Any = OmegaConf.to_container(config.hydra.overrides.task, resolve=False)
        listed = [f"{key}={value}" for key, value in (sweeper.get("params") or {}).items()]
        try:
            check_sweep_size(OverridesParser.create().parse_overrides([*listed, *given]), limit)
        except ConfigError as error:
            # Hydra turns any other exception of a callback into a warning.
            sys.exit(report_user_error(error))


def _count_sweep_values(override: Override) -> int:
    """Return the number of values of an override, without listing those of a range."""
    value = override.value()
    if isinstance(value, RangeSweep) and value.step:
        assert value.start is not None and value.stop is not None
        count = (value.stop - value.start) / value.step
        # Rounding keeps 0.3 / 0.1 at three values, and an infinite range is past every limit.
        return ceil(round(min(max(1, count), 1e18), 6))
    if isinstance(value, IntervalSweep) and isinstance(value.start, int):
        # Optuna's grid lists the whole numbers of int(interval(...)).
        assert value.end is not None
        return max(1, int(value.end - value.start))
    # A glob counts as one value: it has no more than a group has options.
    return len(value.list) if isinstance(value, ChoiceSweep) else 1
