"""Construction of the learning rate schedule, with the warm-up that any option may have."""

from copy import deepcopy
from dataclasses import replace
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.errors import instantiate_group
from fedlocal.config.known_keys import SHARED_RATE_KEYS
from fedlocal.config.overrides import omit_keys
from fedlocal.config.type_checks import select_shared_settings
from fedlocal.slots.inner.base import ConstantRate, Rate
from fedlocal.slots.inner.lr_schedules import (
    CosineRate,
    DecayBySteps,
    DecayUntilStep,
    LinearRate,
    WarmupRate,
)
from fedlocal.slots.period import Period
from fedlocal.utils.checks import check_integer
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def build_lr_schedule(cfg: DictConfig) -> Any:
    """Build the clients' learning rate schedule, with any warm-up; None if `cfg.rate` is unset.

    Raises:
        ValueError: The warm-up settings are invalid, or the schedule already includes a warm-up.
    """
    group = cfg.get("rate")
    is_chosen = isinstance(group, DictConfig) and "_target_" in group
    if not (shared := select_shared_settings("rate", group, SHARED_RATE_KEYS) if is_chosen else {}):
        return instantiate_group("rate", group, _convert_="all")
    # A setting may refer to a shared key.
    OmegaConf.resolve(group := deepcopy(group))
    rate = instantiate_group("rate", omit_keys(group, shared), _convert_="all")
    if (decay_steps := shared.get("decay_steps")) is not None:
        check_integer("rate.decay_steps", decay_steps, 1)
        rate = _end_decay_at_step(rate, decay_steps)
    if (
        warmup := [key for key in shared if key.startswith("warmup_")]
    ) and "warmup_steps" not in shared:
        log.warning("rate.%s has no effect without fedlocal's rate.warmup_steps", min(warmup))
    if not (steps := shared.get("warmup_steps")):
        return rate
    check_integer("rate.warmup_steps", steps, 0)
    if not 0 <= (first := shared.get("warmup_first", 0.0)) <= 1:
        raise ValueError(f"rate.warmup_first must be a factor in [0, 1], got {first}")
    if isinstance(rate, WarmupRate):
        raise ValueError(
            f"rate.warmup_steps={steps} would add a second warm-up to this schedule; leave"
            " it out, or use rate=constant or rate=cosine"
        )
    if type(rate) is CosineRate or type(rate) is LinearRate:
        # The decay starts after the warm-up.
        rate = replace(rate, after=max(rate.after, steps))
    by_round = shared.get("warmup_by_round", group.get("by_round") is True)
    return WarmupRate(
        rate if isinstance(rate, Rate) else ConstantRate(rate), steps, first, by_round
    )


def spread_decay_over_steps(rate: Any, period: Period) -> Any:
    """Return a schedule whose cosine or linear decay, if any, follows the planned steps."""
    if type(rate) is WarmupRate:
        return replace(rate, rate=spread_decay_over_steps(rate.rate, period))
    if type(rate) in (CosineRate, LinearRate) and period.steps_in(1) is not None:
        return DecayBySteps(rate, period)
    return rate


def _end_decay_at_step(rate: Any, steps: int) -> Any:
    """Return a schedule whose cosine or linear decay ends after this many local steps."""
    if type(rate) is WarmupRate:
        return replace(rate, rate=_end_decay_at_step(rate.rate, steps))
    if type(rate) not in (CosineRate, LinearRate):
        raise ValueError(f"rate.decay_steps needs a cosine or linear decay, got {rate}")
    return DecayUntilStep(rate, steps)


def warn_of_long_warmup(cfg: DictConfig, lr_schedule: object, total_steps: int | None) -> None:
    """Warn if the learning rate warm-up is longer than the run's local steps."""
    if (
        isinstance(lr_schedule, WarmupRate)
        and total_steps is not None
        and total_steps < lr_schedule.steps
    ):
        key = "rate.warmup_steps" if cfg.rate.get("warmup_steps") else "rate.steps"
        log.warning(
            "the learning rate warm-up of %s=%s is longer than the run, which has %s local steps;"
            " lower %s", key, lr_schedule.steps, total_steps, key,
        )  # fmt: skip
