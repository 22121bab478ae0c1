"""Set the direction of an Optuna search, and let a grid search end after failed trials."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from hydra.core.plugins import Plugins
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from fedlocal.config.errors import ConfigError
from fedlocal.rounds.cost_budget import is_budget_goal
from fedlocal.rounds.directions import find_metric_direction
from fedlocal.rounds.goal import (
    VALIDATION_ACCURACY,
    Goal,
    KeepBest,
    choose_selection_column,
    find_budget,
)

if TYPE_CHECKING:
    from fedlocal.config.job import Job
    from fedlocal.methods.simulation import AnySimulation

GRID_SAMPLER = "optuna.samplers.GridSampler"
GRID_SWEEPER = "fedlocal.cli.grid_sweep.run_grid_sweep"


def set_default_optuna_direction() -> None:
    """Make Hydra's Optuna sweeper maximize or minimize by default, as `goal.metric` requires.

    The sweeper would otherwise always minimize. An explicit `hydra.sweeper.direction` still wins.
    """
    # The search for plugins stores their defaults.
    Plugins.instance()
    store = ConfigStore.instance()
    group = "hydra/sweeper"
    if "optuna.yaml" in store.list(group):
        stored = store.load(f"{group}/optuna.yaml")
        stored.node.direction = "${search_direction:${goal.metric},${goal.mode}}"
        store.store("optuna", stored.node, group, provider=stored.provider)


def is_search(hydra: Any) -> bool:
    """Return whether a job's sweeper, by Hydra's configuration, chooses values by its results."""
    is_grid = str(hydra.sweeper["_target_"]).startswith(("hydra._internal.", GRID_SWEEPER))
    return hydra.mode == RunMode.MULTIRUN and not is_grid


def is_goal_metric_stated(cfg: DictConfig) -> bool:
    """Return whether a command or a file states `goal.metric`, before a build fills it in."""
    goal: Any = OmegaConf.to_container(cfg.goal, resolve=False)
    return goal["metric"] is not None and not str(goal["metric"]).startswith("${goal_metric:")


def choose_search_metric(sim: AnySimulation, is_stated: bool) -> KeepBest:
    """Return the name and direction of the metric that a hyperparameter search optimizes.

    This is the goal's metric if that `is_stated`. For a goal that is only a budget of time, bytes
    or steps, it is the metric of the best round. Otherwise it is the validation accuracy.

    Raises:
        ConfigError: The run has no validation accuracy.
    """
    # Every command imports this file, and it imports torch.
    from fedlocal.methods.simulation import get_scoring_settings

    is_budget = find_budget(sim.goal) is not None
    if is_stated and not is_budget:
        return KeepBest(sim.goal.column, sim.goal.mode)
    if is_budget and sim.keep_best:
        return sim.keep_best
    key = "checkpoint.best" if is_budget else "goal.metric"
    is_personal = sim.goal.column.startswith("client_")
    try:
        column = choose_selection_column(
            "a search",
            sim.goal.column if is_personal else Goal().column,
            has_validation=sim.validation is not None,
            has_classes=get_scoring_settings(sim).has_classes,
        )
    except ValueError as error:
        raise ConfigError(str(error).replace("goal.metric", key)) from error
    if column != VALIDATION_ACCURACY:
        # The sweeper has chosen its direction before any data were read.
        raise ConfigError(f"a search has no accuracy to maximize here; state {key}={column}")
    return KeepBest(column, "max")


def check_search_keeps_budget(job: Job, column: str) -> None:
    """Raise ConfigError if a search would choose among runs with a budget by the clients' data."""
    account = job.simulation.account
    if account is None or account.budget is None or job.public_sets is None:
        return
    if column.partition("_")[0] not in job.public_sets:
        raise ConfigError(
            f"a privacy budget does not cover a search by {column}, which may measure the clients'"
            " examples; search on other people's examples, or in a simulation with privacy.seed"
        )


def choose_search_direction(cfg: DictConfig, metric: str | None, mode: str) -> str:
    """Return "maximize" or "minimize" for a hyperparameter search on `metric`.

    `mode` is "max", "min", or "auto" to infer the direction from the metric's definition or name. A
    `metric` of None means validation accuracy. If the run's goal is only a budget of time, bytes or
    steps, `checkpoint.best` and `checkpoint.mode` replace both arguments.
    """
    if is_budget_goal(cfg.get("goal")):
        metric = cfg.checkpoint.best
        mode = cfg.checkpoint.mode if metric else "auto"
    column = metric or VALIDATION_ACCURACY
    metrics = _build_metrics_or_empty(cfg) if mode == "auto" and cfg.get("metrics") else {}
    # Every trial asks for goal.mode if the direction is unknown.
    is_larger = find_metric_direction(column, metrics) if mode == "auto" else mode == "max"
    return "maximize" if is_larger else "minimize"


def _build_metrics_or_empty(cfg: DictConfig) -> Mapping[str, object]:
    """Return the configured metrics by name; {} if building them fails for any reason."""
    # Every command imports this file, and few need it.
    from fedlocal.config.components import build_metrics

    try:
        return build_metrics(cfg)
    except Exception:
        # Every trial reports why its metrics cannot be built.
        return {}


def tolerate_failed_last_grid_trial(sweeper: DictConfig) -> None:
    """Let a grid search end normally when its last trial has no result.

    After that trial Optuna's sampler stops the study, which raises an error outside of
    `Study.optimize`. Hydra's sweeper counts the trials itself, and catches this error only for a
    trial with a result.
    """
    if (sweeper.get("sampler") or {}).get("_target_") == GRID_SAMPLER:
        from optuna.samplers import GridSampler

        GridSampler.after_trial = lambda *_, **__: None
