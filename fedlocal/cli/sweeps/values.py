"""List and count the values of swept keys."""

from collections.abc import Sequence
from decimal import Decimal
from math import ceil, isclose, prod

from hydra.core.override_parser.types import ChoiceSweep, IntervalSweep, Override, RangeSweep

from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import TUNE_KEYS

# Jobs of a sweep. Their list takes about a gigabyte, and the shortest jobs take a day.
MAX_JOBS = 1_000_000
# Points of Optuna's grid sampler, which lists all of them and runs only `n_trials`.
MAX_GRID_POINTS = 100_000_000


def list_all_values(overrides: Sequence[Override]) -> dict[str, list[str | None]]:
    """Return the values of each key. A later override of a key replaces an earlier one."""
    if any(one.key_or_group in TUNE_KEYS and one.is_sweep_override() for one in overrides):
        raise ConfigError(
            "tune and tune_seeds cannot be swept; for several keys, write tune=[lr,H]"
        )
    check_sweep_size(overrides)
    return {
        one.get_key_element(): [*list_values(one)]
        for one in overrides
        if one.key_or_group not in TUNE_KEYS
    }


def list_values(override: Override) -> list[str]:
    """Return the text of each value of an override.

    Raises:
        ConfigError: There is no value, or no list of them.
    """
    value = override.value()
    if not override.is_sweep_override():
        return [override.get_value_element_as_str() or "''"]
    if not override.is_discrete_sweep():
        raise ConfigError(f"{override.input_line} needs a search, such as hydra/sweeper=optuna")
    texts = [*override.sweep_string_iterator()]
    if not texts:
        raise ConfigError(
            f"{override.input_line} has no value, so the sweep has no job; a glob matches a"
            " group's options, also those in hydra.searchpath or --config-dir"
        )
    if isinstance(value, RangeSweep) and not isinstance(value.range(), range):
        # Binary arithmetic would give 0.30000000000000004 for 0.3.
        start, step = _recover_decimal(value.start or 0.0), Decimal(str(value.step))
        exact = {str(one): str(float(start + at * step)) for at, one in enumerate(value.range())}
        texts = [exact[text] for text in texts]
    return texts


def _recover_decimal(start: float) -> Decimal:
    """Return the intended start of a range, which Hydra's `sort` computes in binary arithmetic.

    >>> _recover_decimal(0.35 - 0.1), _recover_decimal(1 / 3)
    (Decimal('0.25'), Decimal('0.3333333333333333'))
    """
    short = float(f"{start:.8g}")
    return Decimal(str(short if isclose(short, start, rel_tol=1e-13) else start))


def check_sweep_size(overrides: Sequence[Override], limit: int = MAX_JOBS) -> None:
    """Raise ConfigError if the overrides have more combinations than the limit."""
    counts = {one.get_key_element(): _count_sweep_values(one) for one in overrides}
    if (total := prod(counts.values())) > limit:
        factors = " x ".join(f"{count:,} of {key}" for key, count in counts.items() if count > 1)
        raise ConfigError(
            f"the sweep has {total:,} combinations ({factors}), and the limit is {limit:,}; give"
            " fewer values, or sample them with hydra/sweeper=optuna and its default sampler"
        )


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
