"""Run a sweep: with any of Hydra's sweepers, or by default as a grid of the missing jobs."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, cast

from hydra._internal.callbacks import Callbacks
from hydra.core.config_loader import ConfigLoader
from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.grid import MAX_GRID_POINTS, MAX_JOBS, check_sweep_size
from fedlocal.cli.sweep import Overrides, Sweep
from fedlocal.cli.sweep_jobs import assign_job_folders, strip_numeric_value
from fedlocal.cli.sweep_keys import list_jobs
from fedlocal.config.errors import (
    COMPOSITION_ERRORS,
    ConfigError,
    format_error_line,
)
from fedlocal.config.key_roles import MATCHED_JOBS
from fedlocal.config.overrides import (
    drop_transient_overrides,
    list_overrides,
    override_key,
)
from fedlocal.config.search import GRID_SAMPLER, GRID_SWEEPER, is_search
from fedlocal.jobs.job_names import VARYING_KEY
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.escaping import escape_control_characters
from fedlocal.utils.run_layout import FAILED, ORIGIN, SWEEP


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


def run_grid_sweep(sweep: Sweep, launcher: Launcher) -> None:
    """Check a grid's jobs before the first of them starts, and launch them."""
    jobs, notes = list_jobs(sweep)
    shared = [one for one in jobs[0] if all(one in job for job in jobs)]
    _check_jobs(sweep, jobs, shared)
    plan = assign_job_folders(jobs, sweep)
    with_all = f", all with {' '.join(one.lstrip('+') for one in shared)}" * bool(shared)
    for line in (*[f"{plan.size} jobs{with_all}"] * (plan.size > 1), *plan.lines, *notes):
        print(escape_control_characters(line), flush=True)

    record = sweep.folder / SWEEP
    earlier = record.read_bytes() if record.is_file() else None
    started = _read_origin_times(sweep.folder)
    _save_record(sweep.cfg, [*jobs, *plan.others], record)
    launched = [*plan.checks, *plan.jobs]
    sweep.loader.progress = plan.size - len(plan.jobs), len(plan.checks), plan.size, time.time()
    size = sweep.cfg.hydra.sweeper.max_batch_size
    size = len(launched) if size in (None, -1) else size
    for first in range(0, len(launched), size):
        for result in launcher.launch(launched[first : first + size], initial_job_idx=first):
            # Reading it raises the job's exception.
            _ = result.return_value
    failed = sweep.folder / FAILED
    is_refused = failed.exists() and len(failed.read_bytes().splitlines()) >= len(launched)
    if earlier is not None and is_refused and _read_origin_times(sweep.folder) == started:
        # Every later resume would repeat the mistake.
        write_atomically(record, earlier.decode())


def _check_jobs(sweep: Sweep, jobs: Sequence[Overrides], shared: Sequence[str]) -> None:
    """Compose enough jobs to check every option and every key, since the first may take hours."""
    checked = set[str]()
    grid = {str(one.input_line) for one in sweep.parse_overrides()}
    typed = {one.partition("=")[0] for one in list_overrides(sweep.cfg)}
    for job in jobs:
        if checked.issuperset(forms := [strip_numeric_value(one) for one in job]) and checked:
            continue
        checked.update(forms)
        name = " ".join(one.lstrip("+") for one in job if one not in shared)
        try:
            cfg = sweep.loader.load_sweep_config(sweep.cfg, [*job])
        except COMPOSITION_ERRORS as error:
            raise ConfigError(f"{name}: " * bool(name) + format_error_line(error)) from error
        sweeper: Any = OmegaConf.to_container(cfg.hydra.sweeper)
        own = (sweeper["params"] or {}).items()
        if ignored := [key for key, one in own if key not in typed and f"{key}={one}" not in grid]:
            raise ConfigError(
                f"{name or ' '.join(job)} has its own grid of {', '.join(ignored)}, which this"
                " sweep would ignore; give one command for each such option, with the same"
                " hydra.sweep.dir"
            )


def _save_record(cfg: DictConfig, jobs: Sequence[Overrides], path: Path) -> None:
    """Save a sweep's configuration for `resume=`, and the keys by which its jobs are named."""
    record = deepcopy(cfg)
    record.hydra.overrides.task = drop_transient_overrides(list_overrides(cfg))
    record.checkpoint.strict = True
    counts = Counter(map(override_key, {one.lstrip("+") for job in jobs for one in job}))
    varying = [key for key, count in counts.items() if count > 1 and key != MATCHED_JOBS]
    OmegaConf.update(record, VARYING_KEY, sorted(varying), force_add=True)
    write_atomically(path, OmegaConf.to_yaml(record))


def _read_origin_times(folder: Path) -> dict[Path, int]:
    """Return when each job last stored its settings, which it does before it trains."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob(ORIGIN)}
