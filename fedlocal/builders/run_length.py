"""The length of a configured run, and its learning rate schedule.

The default horizons in conf/rate assume equal rounds, and are fitted to rounds of different
lengths. The fitted values are written to the configuration, so a run stores them, and keeps them
when it is extended.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from copy import deepcopy
from dataclasses import replace
from math import ceil
from typing import Any

import numpy as np
from omegaconf import DictConfig, OmegaConf

from fedlocal.methods.method import Method
from fedlocal.rounds.asynchronous import count_resting_clients
from fedlocal.rounds.cohorts.cohort import (
    compute_mean_seconds,
    compute_relative_speeds,
    compute_scheduled_steps,
)
from fedlocal.rounds.goal import is_budget_goal
from fedlocal.rounds.simulation import Simulation, uses_real_arrival_order
from fedlocal.settings.known_keys import (
    BY_STEPS_KEY,
    DECAY_STEPS_KEY,
    DEFAULT_HORIZONS,
    SHARED_RATE_KEYS,
)
from fedlocal.settings.overrides import flatten_unresolved, omit_keys, select_value
from fedlocal.settings.targets import instantiate_group
from fedlocal.settings.type_checks import select_shared_settings
from fedlocal.slots import Guarantee, Timing
from fedlocal.slots.capabilities import ScalesSteps
from fedlocal.slots.inner.base import ConstantRate, Rate
from fedlocal.slots.inner.lr_schedules import (
    CosineRate,
    DecayBySteps,
    DecayUntilStep,
    LinearRate,
    WarmupRate,
)
from fedlocal.slots.period import Epochs, Period, period_of
from fedlocal.slots.period.adaptive import find_period_of_type, iter_nested_periods
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_integer
from fedlocal.utils.flat_config import flatten, uses_differential_privacy
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_SCHEDULE_GROUPS = ("rate", "outer_rate")
# The fraction of its default schedule by which an asynchronous client may end early or late.
_PACE_TOLERANCE = 0.1
# A clock may charge nothing.
_SHORTEST_EXCHANGE_SECONDS = 1e-12

# `Period.steps_in`: the local steps in a number of rounds, or None if they are unknown.
StepCounter = Callable[[int], Any]


def fill_stop_at_steps(cfg: DictConfig, period: Period) -> None:
    """Let a run that states no length end at `steps`, if its default rounds may take other steps.

    A period in epochs keeps the default rounds, since its unit of work is not the step.
    """
    if cfg.stop_at_steps is not None:
        return
    if period.steps_in(1) is None:
        cfg.stop_at_steps = find_period_of_type(period, Epochs) is None
    else:
        cfg.stop_at_steps = count_rounds_for_steps(period, cfg.steps) != cfg.rounds


def fit_run_length(cfg: DictConfig, period: Period) -> None:
    """Fit `rounds`, and the default horizons of schedules and privacy, to the steps of a run.

    Raises:
        ValueError: A horizon needs the number of rounds, which is not known in advance.
    """
    _check_budget_needs_no_horizon(cfg)
    # The clock only takes steps away from the innermost period.
    *_, period = iter_nested_periods(period)
    is_known = period.steps_in(1) is not None
    planned = count_planned_rounds(cfg, period.steps_in) if is_known else cfg.rounds
    if planned != cfg.rounds and OmegaConf.is_interpolation(cfg, "rounds"):
        set_rounds(cfg, planned)
    fit_default_horizon(cfg, period.steps_in)
    if planned != cfg.rounds:
        # The stated rounds stay the limit.
        limit, cfg.rounds = cfg.rounds, planned
        _pin_references_to_rounds(cfg, (*_SCHEDULE_GROUPS, "privacy"))
        cfg.rounds = limit
    if cfg.stop_at_steps and not is_known:
        # Make a default horizon span `steps`, if it can do without counting rounds.
        key = _find_default_horizon(cfg)
        if key == "rate.shift":
            cfg.rate.shift = cfg.steps
        elif key not in (None, "rate.at"):
            OmegaConf.update(cfg, key, OmegaConf.select(cfg, key))
            if OmegaConf.select(cfg, DECAY_STEPS_KEY) is None:
                OmegaConf.update(cfg, DECAY_STEPS_KEY, cfg.steps, force_add=True)
        _check_needs_no_rounds(cfg, period)


def set_rounds(cfg: DictConfig, rounds: int) -> None:
    """Replace the rounds that were counted from `steps` and `H`; the period stays as it is."""
    _pin_references_to_rounds(cfg, ("strategy", "period"))
    cfg.rounds = rounds


def count_planned_rounds(cfg: DictConfig, steps_in: StepCounter) -> int:
    """Return the rounds of a run whose rounds have known lengths, also with `stop_at_steps`."""
    if not cfg.stop_at_steps:
        return cfg.rounds
    limit = cfg.steps if OmegaConf.is_interpolation(cfg, "rounds") else cfg.rounds
    return bisect_left(range(limit), cfg.steps, key=steps_in)


def fit_default_horizon(cfg: DictConfig, steps_in: StepCounter) -> None:
    """Make the default horizon in `cfg.rate` follow the planned steps, if the rounds differ."""
    key = _find_default_horizon(cfg)
    if key is None or OmegaConf.select(cfg, BY_STEPS_KEY) is False or steps_in(1) is None:
        return
    rounds = count_planned_rounds(cfg, steps_in)
    if all(steps_in(count) == count * steps_in(1) for count in range(1, rounds + 1)):
        if key == "rate.shift" and cfg.stop_at_steps and cfg.rate.shift != steps_in(rounds):
            cfg.rate.shift = int(steps_in(rounds))
        return
    steps = int(steps_in(rounds))
    first_drop = bisect_left(range(rounds), steps / 2, key=steps_in)
    # Two drops in one round would count as one.
    second_drop = bisect_left(range(rounds), 3 * steps / 4, lo=first_drop + 1, key=steps_in)
    values = {"rate.at": [first_drop, second_drop], "rate.shift": steps}
    OmegaConf.update(cfg, key, values.get(key, rounds))
    OmegaConf.update(cfg, BY_STEPS_KEY, True, force_add=True)


def _find_default_horizon(cfg: DictConfig) -> str | None:
    """Return the key of a built-in schedule's horizon; None if it has none, or a stated one."""
    if not isinstance(cfg.get("rate"), DictConfig):
        return None
    written = flatten({"rate": OmegaConf.to_container(cfg.rate, resolve=False)})
    targets = [str(value) for key, value in written.items() if key.endswith("._target_")]
    if not all(target.startswith("fedlocal.") for target in targets):
        return None
    for key, default in DEFAULT_HORIZONS.items():
        # `compose` adds a prefix to the names of resolvers.
        if str(written.get(key)).replace("${fedlocal.", "${") == str(default):
            return key
    return None


def _list_references_to_rounds(cfg: DictConfig, groups: Collection[str]) -> list[str]:
    settings = flatten_unresolved(cfg).items()
    return [key for key, one in settings if key.split(".")[0] in groups and "${rounds}" in str(one)]


def _pin_references_to_rounds(cfg: DictConfig, groups: Collection[str]) -> None:
    for key in _list_references_to_rounds(cfg, groups):
        OmegaConf.update(cfg, key, select_value(cfg, key), merge=False)


def _check_needs_no_rounds(cfg: DictConfig, period: Period) -> None:
    """Raise ValueError if a run that ends at `steps` needs to know its rounds, and cannot."""
    needs = _list_references_to_rounds(cfg, _SCHEDULE_GROUPS)
    # `prepare` counts the rounds of whole cohorts from the clients' sizes.
    is_countable = type(period) is Epochs and period.max_epochs is None and cfg.participation == 1
    is_countable &= "own" not in cfg.dataset
    if uses_differential_privacy(cfg) and not is_countable:
        needs += ["privacy"] * OmegaConf.is_interpolation(cfg, "rounds")
    if needs:
        raise ValueError(
            f"{needs[0]} needs the number of rounds, but with {period} it is not known how many"
            f" take steps={cfg.steps}; give rounds=N in place of steps"
            + f", or state {needs[0]}"
            * (needs[0] != "privacy")
        )


def _check_budget_needs_no_horizon(cfg: DictConfig) -> None:
    """Raise ValueError if a schedule follows `rounds`, which is only a limit under a budget."""
    if not is_budget_goal(cfg.get("goal")):
        return
    shift = [key for key in _list_references_to_rounds(cfg, ("rate",)) if key == "rate.shift"]
    if keys := " and ".join([*shift, *list_horizons_in_rounds(cfg)]):
        raise ValueError(
            f"{keys} would follow rounds={cfg.rounds}, but the budget of {cfg.goal.metric} decides"
            f" where the run ends; state {keys} for the length of that run, which a run without"
            " the schedule shows, or give steps or rounds in place of the budget"
        )


def list_horizons_in_rounds(cfg: DictConfig) -> list[str]:
    """Return the schedules' keys that refer to `rounds`; `fit_run_length` may pin them later."""
    # These schedules count steps.
    has_decay_steps = OmegaConf.select(cfg, DECAY_STEPS_KEY) is not None
    groups = ("outer_rate",) if has_decay_steps else _SCHEDULE_GROUPS
    return [key for key in _list_references_to_rounds(cfg, groups) if key != "rate.shift"]


def check_horizons_fit_clock(cfg: DictConfig, sim: Simulation, horizons: Sequence[str]) -> None:
    """Raise ValueError if the clock gives a run or a client other rounds than the `horizons`."""
    _check_slow_clients_add_no_rounds(cfg, sim, horizons)
    _check_clients_keep_pace(cfg, sim, [key for key in horizons if key.startswith("rate.")])


def _check_slow_clients_add_no_rounds(
    cfg: DictConfig, sim: Simulation, horizons: Sequence[str]
) -> None:
    """Raise ValueError if slow clients make a run that ends at `steps` outlast its schedules.

    The `horizons` are planned for the steps of the fastest client. An asynchronous round counts the
    mean of its clients' steps instead, and a synchronous one may lack that client.
    """
    period = sim.strategy.period
    if not (horizons and sim.max_steps and find_period_of_type(period, ScalesSteps)):
        return
    *_, innermost = iter_nested_periods(period)
    if innermost.steps_in(1) is None or sim.rounds <= count_planned_rounds(cfg, innermost.steps_in):
        return
    parts = (*sim.extensions, sim.strategy.sampling)
    leaves_out = any(Guarantee.FULL_PARTICIPATION in part.breaks for part in parts)
    is_shortened = sim.strategy.timing is Timing.ASYNCHRONOUS or sim.participation < 1 or leaves_out
    if is_shortened and sim.once(compute_relative_speeds).min() < 1:
        raise ValueError(
            f"{horizons[0]} needs the number of rounds, but slow clients take fewer steps, so it is"
            f" not known how many take steps={cfg.steps}; give rounds=N in place of steps, or add"
            " stop_at_steps=false to give these steps to the fastest client"
        )


def _check_clients_keep_pace(cfg: DictConfig, sim: Simulation, horizons: Sequence[str]) -> None:
    """Raise ValueError if asynchronous clients would end far from the end of their schedule.

    In the simulated order, a client's schedule counts that client's own exchanges.
    """
    if not horizons or sim.strategy.timing is not Timing.ASYNCHRONOUS:
        return
    if uses_real_arrival_order(sim):
        return
    paces = _estimate_exchanges_per_round(sim)
    if np.abs(paces - 1).max() > _PACE_TOLERANCE:
        raise ValueError(
            f"{horizons[0]} would be the same for all clients, but each asynchronous client counts"
            f" its own exchanges, of which this clock gives it {paces.min():.2g} to"
            f" {paces.max():.2g} per round; state {horizons[0]}"
            + f", or give period=by_speed rounds={cfg.rounds}, so that all clients keep pace"
            * (find_period_of_type(sim.strategy.period, ScalesSteps) is None)
        )


def _estimate_exchanges_per_round(sim: Simulation) -> FloatArray:
    """Return each client's mean number of exchanges in an asynchronous round, [K]."""
    everyone = np.arange(len(sim.clients))
    steps = compute_scheduled_steps(sim, sim.strategy.period.init(), 0, everyone)
    seconds = compute_mean_seconds(sim, steps)
    for size in (sim.messages.whole.nbytes, sim.messages.upload.nbytes):
        seconds = seconds + sim.timer.travel_seconds(everyone, np.full(len(everyone), size))
    # Under a limit of concurrency, all clients wait equally long for their next turn.
    resting = count_resting_clients(sim)
    seconds = seconds + seconds.mean() * resting / (len(everyone) - resting)
    rates = 1 / np.maximum(seconds, _SHORTEST_EXCHANGE_SECONDS)
    return rates / rates.mean()


def choose_limits(cfg: DictConfig, method: Strategy | Method) -> tuple[int, int | None]:
    """Return a run's most rounds, and the local steps that end it; None if the rounds do."""
    if not cfg.stop_at_steps:
        return cfg.rounds, None
    is_strategy = isinstance(method, Strategy)
    period = method.period if is_strategy else period_of(method.period, method.epochs)
    first = period.steps_in(1)
    if first and period.steps_in(cfg.rounds) == cfg.rounds * first:
        if cfg.rounds == ceil(cfg.steps / first) or (is_strategy and method.rounds):
            return cfg.rounds, None
    *_, innermost = iter_nested_periods(period)
    # A private run needs a known number of rounds, which the clock must not raise.
    is_known = (innermost if uses_differential_privacy(cfg) else period).steps_in(1) is not None
    is_open = OmegaConf.is_interpolation(cfg, "rounds") and not is_known
    return max(cfg.steps, cfg.rounds) if is_open else cfg.rounds, cfg.steps


def count_rounds_for_steps(period: Period, steps: int) -> int:
    """Return the rounds in which a period whose steps are known in advance takes `steps`."""
    steps_in: Any = period.steps_in
    return bisect_left(range(steps), steps, key=steps_in)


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
    warmup = [key for key in shared if key.startswith("warmup_")]
    if warmup and "warmup_steps" not in shared:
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
