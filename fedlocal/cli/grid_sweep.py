"""The default sweeper: plan the jobs of a grid, and launch those whose results are missing."""

import time
from collections.abc import Sequence
from copy import deepcopy
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from hydra.core.override_parser.types import Override
from hydra.plugins.launcher import Launcher
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import COMMAND_WARNINGS
from fedlocal.cli.grid import expand_grid, list_values
from fedlocal.cli.shared_hold_out import share_hold_out
from fedlocal.cli.sweep import Sweep
from fedlocal.cli.sweep_jobs import Job, assign_job_folders, strip_numeric_value
from fedlocal.cli.sweep_keys import (
    SweepOverrideRouter,
    drop_target_from_builtin_jobs,
    may_select_config_group_option,
)
from fedlocal.config.errors import COMPOSITION_ERRORS, ConfigError, format_error_line
from fedlocal.config.overrides import drop_transient_overrides, list_overrides
from fedlocal.config.per_strategy import drop_other_strategies_overrides
from fedlocal.config.stored_conf import shares_hold_out
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.escaping import escape_control_characters
from fedlocal.utils.run_layout import FAILED, ORIGIN, STORED_CONF, SWEEP
from fedlocal.utils.run_warnings import LOG_CATEGORY


def run_grid_sweep(sweep: Sweep, launcher: Launcher) -> None:
    """Check a grid's jobs before the first of them starts, and launch them."""
    jobs, notes = _list_jobs(sweep)
    shared = [one for one in jobs[0] if all(one in job for job in jobs)]
    _check_jobs(sweep, jobs, shared)
    plan = assign_job_folders(jobs, sweep, partial(_try_compose_job, sweep))
    with_all = f", all with {' '.join(one.lstrip('+') for one in shared)}" * bool(shared)
    for line in (*[f"{plan.size} jobs{with_all}"] * (plan.size > 1), *plan.lines, *notes):
        print(escape_control_characters(line), flush=True)

    record = sweep.folder / SWEEP
    earlier = record.read_bytes() if record.is_file() else None
    started = _read_origin_times(sweep.folder)
    _save_record(sweep.cfg, record)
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


def _list_jobs(sweep: Sweep) -> tuple[list[list[str]], list[str]]:
    """Return the overrides of all jobs, with their baselines; and messages for the user."""
    overrides = sweep.parse_overrides()
    count = len(overrides) - len(list_overrides(sweep.cfg))
    listed, typed = overrides[:count], overrides[count:]
    router = SweepOverrideRouter(
        sweep.cfg, _list_planned_jobs(listed, typed), {one.get_key_element() for one in typed}
    )
    jobs, notes = router.route(drop_target_from_builtin_jobs(expand_grid(overrides)))
    compose = partial(_try_compose_job, sweep)
    if has_baselines := sweep.cfg.get("baselines") is True:
        # It imports torch.
        from fedlocal.cli.baseline_jobs import add_baselines

        jobs = [[one for one in job if one.lower() != "baselines=true"] for job in jobs]
        jobs, more = add_baselines(jobs, sweep.cfg, compose)
        notes += more
    jobs, unused = drop_other_strategies_overrides(jobs)
    if not has_baselines and shares_hold_out(sweep.folder / STORED_CONF):
        jobs = share_hold_out(jobs, compose)
    COMMAND_WARNINGS.extend(dict.fromkeys(unused, LOG_CATEGORY))
    return jobs, [*notes, *unused]


def _list_planned_jobs(listed: Sequence[Override], typed: Sequence[Override]) -> list[list[str]]:
    """Return a job for each combination of options in the experiment's own grid, `listed`."""
    by_key = {one.key_or_group: one for one in typed}
    axes = list[list[str]]()
    for one in (*(one for one in typed if one.key_or_group == "experiment"), *listed):
        values = list_values(one)
        is_option = any(map(may_select_config_group_option, values))
        if is_option or one.key_or_group not in by_key:
            axes.append(values if is_option else values[:1])
    return [[*job] for job in product(*axes)]


def _try_compose_job(sweep: Sweep, job: Job) -> DictConfig | None:
    """Return the configuration of a job; None if its overrides are invalid."""
    try:
        return sweep.loader.load_sweep_config(sweep.cfg, [*job])
    except COMPOSITION_ERRORS:
        return None


def _check_jobs(sweep: Sweep, jobs: Sequence[Job], shared: Sequence[str]) -> None:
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


def _save_record(cfg: DictConfig, path: Path) -> None:
    """Save a sweep's configuration, whose overrides `resume=` repeats."""
    record = deepcopy(cfg)
    record.hydra.overrides.task = drop_transient_overrides(list_overrides(cfg))
    record.checkpoint.strict = True
    write_atomically(path, OmegaConf.to_yaml(record))


def _read_origin_times(folder: Path) -> dict[Path, int]:
    """Return when each job last stored its settings, which it does before it trains."""
    return {path: path.stat().st_mtime_ns for path in folder.rglob(ORIGIN)}
