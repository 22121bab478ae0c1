"""The length of a configured run, from `steps`, `rounds` and `stop_at_steps`."""

from bisect import bisect_left
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.rounds.cost_budget import is_budget_goal
from fedlocal.slots.period.adacomm import AdaComm
from fedlocal.slots.period.around import iter_nested_periods
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def choose_round_limit(cfg: DictConfig, strategy: object, is_private: bool) -> int:
    """Return the maximum number of communication rounds of a run, normally `cfg.rounds`.

    With `stop_at_steps=true` and no explicit `rounds`, it is a number of rounds that suffices for
    `cfg.steps` local steps. With differential privacy (`is_private`) it never exceeds `cfg.rounds`,
    for which the noise is calibrated. `cfg` is not changed, so this warns if a learning rate
    schedule may be planned for the wrong length.
    """
    if is_budget_goal(cfg.get("goal")):
        _warn_of_lr_schedule_length(cfg, f"the budget of {cfg.goal.metric}", is_planned=False)
    if not cfg.stop_at_steps or not OmegaConf.is_interpolation(cfg, "rounds"):
        return cfg.rounds
    needed = (
        _count_rounds_for_steps(strategy, cfg.steps) if isinstance(strategy, Strategy) else None
    )
    limit = needed or max(cfg.steps, cfg.rounds)
    if limit != cfg.rounds:
        _warn_of_lr_schedule_length(cfg, "stop_at_steps=true", is_planned=True)
    # The noise and the accounting of restarts are planned for `cfg.rounds`.
    return min(limit, cfg.rounds) if is_private else limit


def warn_of_step_count_mismatch(cfg: DictConfig, strategy: Strategy) -> None:
    """Warn if the run will not take the `cfg.steps` local steps that were asked for.

    By default, the number of rounds is derived from `steps` assuming `H` local steps per round, but
    the strategy may take a different or varying number.
    """
    if cfg.stop_at_steps or not OmegaConf.is_interpolation(cfg, "rounds") or strategy.rounds:
        return
    if is_budget_goal(cfg.get("goal")):
        return
    if (needed := _count_rounds_for_steps(strategy, cfg.steps)) not in (None, cfg.rounds):
        log.warning(
            "%s takes %s local steps in the %s rounds counted from steps=%s and H=%s; rounds=%s"
            " takes %s", strategy.period, strategy.period.steps_in(cfg.rounds), cfg.rounds,
            cfg.steps, cfg.H, needed, cfg.steps,
        )  # fmt: skip
    elif cfg.steps > cfg.rounds > 1 and any(
        type(x) is AdaComm for x in iter_nested_periods(strategy.period)
    ):
        log.warning(
            "AdaComm shortens its period, so its %s rounds may take far fewer local steps than"
            " steps=%s; stop_at_steps=true runs until it has taken them", cfg.rounds, cfg.steps,
        )  # fmt: skip


def _warn_of_lr_schedule_length(cfg: DictConfig, cause: str, is_planned: bool) -> None:
    """Warn of each learning rate schedule that is planned for exactly `cfg.rounds` rounds.

    `cause` names, for the message, the setting that may end the run earlier or later.
    `is_planned` says that a schedule which follows the planned steps accounts for it.
    """
    written: Any = OmegaConf.to_container(cfg, resolve=False)
    for group in ("rate", "outer_rate"):
        follows_steps = OmegaConf.select(cfg, f"{group}.by_steps")
        if "rounds}" in str(written.get(group)) or (follows_steps and not is_planned):
            log.warning(
                "the schedule of %s is planned for %s rounds; if %s ends the run in another round,"
                " set the schedule's length yourself", group, cfg.rounds, cause,
            )  # fmt: skip


def _count_rounds_for_steps(strategy: Strategy, steps: int) -> int | None:
    """Return the rounds that a strategy needs for `steps` local steps; None if not known ahead."""
    steps_in: Any = strategy.period.steps_in
    return None if steps_in(steps) is None else bisect_left(range(steps), steps, key=steps_in)
