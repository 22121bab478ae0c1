"""Give an Optuna search its direction and the value of each trial."""

from collections.abc import Collection
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from hydra.core.plugins import Plugins
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from fedlocal.migrations import read_stored
from fedlocal.rounds.evaluations.columns import find_metric_direction
from fedlocal.rounds.goal import (
    VALIDATION_ACCURACY,
    Goal,
    KeepBest,
    choose_selection_column,
    find_budget,
    is_budget_goal,
    is_larger_better,
)
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.targets import build_metrics
from fedlocal.utils.files.run_layout import SUMMARY

if TYPE_CHECKING:
    from fedlocal.methods.simulation import AnySimulation


GRID_SAMPLER = "optuna.samplers.GridSampler"
GRID_SWEEPER = "fedlocal.cli.sweeps.sweepers.run_grid_sweep"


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


def choose_search_metric(
    sim: AnySimulation, public_sets: Collection[str] | None, is_stated: bool
) -> KeepBest:
    """Return the name and direction of the metric that a hyperparameter search optimizes.

    This is the goal's metric if that `is_stated`. For a goal that is only a budget of time, bytes
    or steps, it is the metric of the best round. Otherwise it is the validation accuracy.
    `public_sets` is that of the run's `Job`.

    Raises:
        ConfigError: The run has no validation accuracy, or its privacy budget forbids the search.
    """
    is_budget = find_budget(sim.goal) is not None
    if is_stated and not is_budget:
        metric = KeepBest(sim.goal.column, sim.goal.mode)
    elif is_budget and sim.keep_best:
        metric = sim.keep_best
    else:
        # It imports torch, and every command imports this file.
        from fedlocal.methods.simulation import get_scoring_settings

        key = "checkpoint.best" if is_budget else "goal.metric"
        try:
            column = choose_selection_column(
                "a search",
                sim.goal.column if sim.goal.column.startswith("client_") else Goal().column,
                has_validation=sim.validation is not None,
                has_classes=get_scoring_settings(sim).has_classes,
            )
        except ValueError as error:
            raise ConfigError(str(error).replace("goal.metric", key)) from error
        if column != VALIDATION_ACCURACY:
            # The sweeper has chosen its direction before any data were read.
            raise ConfigError(f"a search has no accuracy to maximize here; state {key}={column}")
        metric = KeepBest(column, "max")
    has_budget = sim.account is not None and sim.account.budget is not None
    if has_budget and public_sets is not None:
        if metric.column.partition("_")[0] not in public_sets:
            raise ConfigError(
                f"a privacy budget does not cover a search by {metric.column}, which may measure"
                " the clients' examples; search on other people's examples, or in a simulation"
                " with privacy.seed"
            )
    return metric


def read_search_value(folder: Path, history: list[Any], metric: KeepBest) -> float | None:
    """Return a finished run's metric in its selected or last round; the worst if it diverged."""
    from fedlocal.runs.results.result_files import get_final_value_if_finite, read_divergence_reason

    if read_divergence_reason(folder):
        return -inf if is_larger_better(*metric) else inf
    selected = read_stored("summary", folder / SUMMARY).get("best_round")
    return get_final_value_if_finite(history[:selected], metric.column)


def choose_search_direction(
    metric: str | None, mode: str, *, _root_: DictConfig | None = None
) -> str:
    """Return "maximize" or "minimize"; this is the resolver `${search_direction:}`.

    A `metric` of None is the validation accuracy. `mode` is "max", "min", or "auto" to infer the
    direction. With a goal that is only a budget, `checkpoint.best` and `.mode` replace both.
    """
    cfg = DictConfig({}) if _root_ is None else _root_
    if is_budget_goal(cfg.get("goal")):
        metric = cfg.checkpoint.best
        mode = cfg.checkpoint.mode if metric else "auto"
    metrics = {}
    if mode == "auto" and cfg.get("metrics"):
        # Every trial reports why its metrics cannot be built, and asks for an unknown direction.
        with suppress(Exception):
            metrics = build_metrics(cfg)
    column = metric or VALIDATION_ACCURACY
    is_larger = find_metric_direction(column, metrics) if mode == "auto" else mode == "max"
    return "maximize" if is_larger else "minimize"


def tolerate_failed_last_grid_trial(sweeper: DictConfig) -> None:
    """Let a grid search end normally when its last trial has no result.

    After that trial Optuna's sampler stops the study, which raises an error outside of
    `Study.optimize`. Hydra's sweeper counts the trials itself, and catches this error only for a
    trial with a result.
    """
    if (sweeper.get("sampler") or {}).get("_target_") == GRID_SAMPLER:
        from optuna.samplers import GridSampler

        GridSampler.after_trial = lambda *_, **__: None
