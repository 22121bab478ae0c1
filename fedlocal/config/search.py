"""Set the direction of an Optuna search, and let a grid search end after failed trials."""

from collections.abc import Mapping

from hydra.core.config_store import ConfigStore
from hydra.core.plugins import Plugins
from omegaconf import DictConfig

from fedlocal.rounds.cost_budget import is_budget_goal
from fedlocal.rounds.directions import find_metric_direction
from fedlocal.rounds.goal import Goal, KeepBest, find_budget

_GRID_SAMPLER = "optuna.samplers.GridSampler"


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


def choose_search_metric(goal: Goal, best: KeepBest | None) -> KeepBest:
    """Return the name and direction of the metric that a hyperparameter search optimizes.

    This is the metric of the run's stopping `goal`. If the goal is only a budget of time, bytes or
    steps, it is the metric `best` that selects the best checkpoint, or else the test accuracy.
    """
    if find_budget(goal) is None:
        return KeepBest(goal.column, goal.mode)
    return best or KeepBest(Goal().column, "max")


def choose_search_direction(cfg: DictConfig, metric: str | None, mode: str) -> str:
    """Return "maximize" or "minimize" for a hyperparameter search on `metric`.

    `mode` is "max", "min", or "auto" to infer the direction from the metric's definition or name. A
    `metric` of None means test accuracy. If the run's goal is only a budget of time, bytes or
    steps, `checkpoint.best` and `checkpoint.mode` replace both arguments.
    """
    if is_budget_goal(cfg.get("goal")):
        metric = cfg.checkpoint.best
        mode = cfg.checkpoint.mode if metric else "auto"
    column = metric or Goal().column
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
    if (sweeper.get("sampler") or {}).get("_target_") == _GRID_SAMPLER:
        from optuna.samplers import GridSampler

        GridSampler.after_trial = lambda *_, **__: None
