"""Run a sweep with any of Hydra's sweepers and launchers."""

from collections.abc import Callable
from typing import Any, cast

from hydra._internal.callbacks import Callbacks
from hydra.core.config_loader import ConfigLoader
from hydra.core.plugins import Plugins
from hydra.types import HydraContext
from omegaconf import DictConfig

from fedlocal.cli.grid import MAX_GRID_POINTS, MAX_JOBS, check_sweep_size
from fedlocal.cli.grid_sweep import run_grid_sweep
from fedlocal.cli.sweep import Sweep
from fedlocal.config.errors import ConfigError
from fedlocal.config.overrides import list_overrides
from fedlocal.config.search import GRID_SAMPLER, GRID_SWEEPER, is_search


def run_sweep(sweep: Sweep, task: Callable[[DictConfig], Any]) -> None:
    """Call `task` with the configuration of each job, and write the report."""
    cfg = sweep.cfg
    sweeper = sweep.cfg.hydra.sweeper
    if not is_search(cfg.hydra):
        check_sweep_size(sweep.parse_overrides(), MAX_JOBS)
    elif (sweeper.get("sampler") or {}).get("_target_") == GRID_SAMPLER:
        check_sweep_size(sweep.parse_overrides(), MAX_GRID_POINTS)
    callbacks = Callbacks(cfg)
    callbacks.on_multirun_start(config=cfg, config_name="config")
    context = HydraContext(cast(ConfigLoader, sweep.loader), callbacks)
    options: Any = {"config": cfg, "hydra_context": context, "task_function": task}
    if sweeper._target_ == GRID_SWEEPER:
        run_grid_sweep(sweep, Plugins.instance().instantiate_launcher(**options))
    else:
        _check_needs_no_grid(sweep)
        sweep.resolve_stale_runs(sorted(one for one in sweep.folder.iterdir() if one.is_dir()))
        Plugins.instance().instantiate_sweeper(**options).sweep(list_overrides(cfg))
    callbacks.on_multirun_end(config=cfg, config_name="config")


def _check_needs_no_grid(sweep: Sweep) -> None:
    """Raise ConfigError for settings that only fedlocal's own grid can give to the right jobs."""
    overrides = sweep.parse_overrides()
    swept = {one.key_or_group for one in overrides if one.is_sweep_override()}
    for one in overrides:
        group, _, rest = one.key_or_group.partition(".")
        if group in swept and rest in ("_target_", "own._target_"):
            raise ConfigError(
                f"{one.input_line} would replace every {group} of this search; search over"
                f" {group}=own alone"
            )
        if str(one.input_line).lower() == "baselines=true":
            raise ConfigError(
                "baselines=true adds jobs to a grid, and not to a search; run the baselines"
                " separately"
            )
