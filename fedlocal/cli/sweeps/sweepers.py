"""Run a sweep: with any of Hydra's sweepers, or by default as a grid of the missing jobs."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from math import prod
from pathlib import Path
from typing import Any, cast

from hydra._internal.callbacks import Callbacks
from hydra.core.config_loader import ConfigLoader
from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.failures import read_failed_jobs
from fedlocal.cli.sweeps.blocks import add_grid, revise_plan
from fedlocal.cli.sweeps.jobs import JobFolders, choose_intervals
from fedlocal.cli.sweeps.keys import list_jobs, strip_numeric_value
from fedlocal.cli.sweeps.launch import launch_jobs, launch_work, save_sweep_record
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.cli.sweeps.values import MAX_GRID_POINTS, MAX_JOBS, check_sweep_size
from fedlocal.migrations.sweeps import list_earlier_jobs, merge_into_grids
from fedlocal.report.choices import Choice, Trial
from fedlocal.report.plan import Block, Candidate, Cell, Plan, Project, load_plan, save_plan
from fedlocal.report.project import check_working_directory, describe_project, drop_root
from fedlocal.settings.errors import COMPOSITION_ERRORS, ConfigError, format_error_line
from fedlocal.settings.overrides import (
    FOLDER_KEYS,
    STORED_CONF_KEY,
    flatten_unresolved,
    list_overrides,
    override_key,
)
from fedlocal.settings.search import GRID_SAMPLER, GRID_SWEEPER, is_search
from fedlocal.utils.files.run_layout import ORIGIN
from fedlocal.utils.outputs import show_lines


def run_sweep(sweep: Sweep, task: Callable[[DictConfig], Any]) -> None:
    """Call `task` with the configuration of each job, and write the report."""
    plan = typed = None
    if sweep.cfg.hydra.sweeper._target_ == GRID_SWEEPER:
        plan, typed = _update_plan(sweep)
        sweep = sweep.compose(typed or plan.blocks[-1])
    else:
        _check_needs_no_grid(sweep)
    cfg = sweep.cfg
    callbacks = Callbacks(cfg)
    callbacks.on_multirun_start(config=cfg, config_name="config")
    context = HydraContext(cast(ConfigLoader, sweep.loader), callbacks)
    options: Any = {"config": cfg, "hydra_context": context, "task_function": task}
    if plan is not None:
        run_grid_sweep(sweep, Plugins.instance().instantiate_launcher(**options), plan, typed)
    else:
        sweep.resolve_stale_runs(sorted(one for one in sweep.folder.iterdir() if one.is_dir()))
        Plugins.instance().instantiate_sweeper(**options).sweep(list_overrides(cfg))
    callbacks.on_multirun_end(config=cfg, config_name="config")


def _check_needs_no_grid(sweep: Sweep) -> None:
    """Raise ConfigError for settings that only fedlocal's own grid can give to the right jobs."""
    if sweep.is_resumed and sweep.plan:
        raise ConfigError(f"{sweep.folder} holds a grid; start a search in another hydra.sweep.dir")
    overrides = [*sweep.parse_grid(), *sweep.parse(sweep.command)]
    if not is_search(sweep.cfg.hydra):
        check_sweep_size(overrides)
    elif (sweep.cfg.hydra.sweeper.get("sampler") or {}).get("_target_") == GRID_SAMPLER:
        check_sweep_size(overrides, MAX_GRID_POINTS)
    swept = {one.key_or_group for one in overrides if one.is_sweep_override()}
    for one in overrides:
        group, _, rest = one.key_or_group.partition(".")
        if group in swept and rest in ("_target_", "own._target_"):
            raise ConfigError(
                f"{one.input_line} would replace every {group} of this search; search over"
                f" {group}=own alone"
            )
        if sweep.cfg.get("tune"):
            raise ConfigError(
                "tune= chooses among the values of a grid, and a search chooses its own; leave out"
                " tune= or hydra/sweeper"
            )
        if str(one.input_line).lower() == "baselines=true":
            raise ConfigError(
                "baselines=true adds jobs to a grid, and not to a search; run the baselines"
                " separately"
            )


def _has_numbered_folders(sweep: Sweep) -> bool:
    """Return whether the folders of a sweep's jobs have their numbers as names."""
    written: Any = OmegaConf.to_container(sweep.cfg.hydra.sweep)
    return written["subdir"] == "${hydra.job.num}"


def _update_plan(sweep: Sweep) -> tuple[Plan, Block | None]:
    """Return the plan with the command's changes, and the grid of a full command.

    Raises:
        ConfigError: The command does not fit the plan, or makes it too large.
    """
    stored = (sweep.plan or load_plan(sweep.folder, True)) if _has_numbered_folders(sweep) else None
    if sweep.is_resumed and sweep.plan and not stored:
        raise ConfigError(f"the jobs in {sweep.folder} are numbered; leave hydra.sweep.subdir out")
    plan, typed = deepcopy(stored) or Plan(Project(str(Path.cwd()))), None
    if stored and sweep.is_resumed:
        if plan.command is not None:
            _adopt_runs(sweep, plan, add_grid(sweep.repeat(plan.command), plan))
        revise_plan(sweep, plan)
    else:
        check_working_directory(sweep.folder, plan.project)
        typed = add_grid(sweep, plan)
        if plan.command is not None:
            _adopt_runs(sweep, plan, typed)
    sizes = [{key: len(texts) for key, texts in one.values.items()} for one in plan.blocks]
    tuning = plan.tune_seeds * bool(plan.tuned)
    total = sum(prod(one.values()) * (1 + tuning / one.get("seed", 1)) for one in sizes)
    if total > MAX_JOBS:
        raise ConfigError(
            f"the sweep would have {total:,.0f} jobs{f' with tune_seeds={tuning}' * bool(tuning)},"
            f" and the limit is {MAX_JOBS:,}; give fewer values"
        )
    return plan, typed


def _adopt_runs(sweep: Sweep, plan: Plan, block: Block) -> None:
    """Complete the plan of a sweep that had none, with grids of the runs that `block` lacks."""
    plan.command = None
    if not plan.jobs:
        return
    folders = JobFolders(sweep, plan)
    reached = {folders.find(job) for job in list_jobs(sweep.compose(block), block)[0]}
    jobs = list[Overrides]()
    for number, own in list_earlier_jobs(sweep.folder, plan, reached).items():
        if folders.matcher.is_finished(number) and sweep.compose_job(own[0]):
            jobs += own
            reached.add(number)
    plan.blocks[:0] = map(Block, merge_into_grids(jobs))
    plan.kept += [one for cell in plan.cells for one in cell.final_runs if one not in reached]


def run_grid_sweep(sweep: Sweep, launcher: Launcher, plan: Plan, typed: Block | None) -> None:
    """Check a plan's jobs before the first of them starts, and launch those that are missing."""
    jobs, typed_jobs, notes = dict[Overrides, None](), set[Overrides](), dict[str, None]()
    places = drop_root(sweep.loader.places, Path.cwd())
    named = {(override_key(one), one.partition("=")[2]) for one in places}
    for block in plan.blocks:
        own, lines = list_jobs(composed := sweep.compose(block), block)
        for cfg in _check_jobs(composed, block, own):
            named |= {(key, str(value)) for key, value in flatten_unresolved(cfg).items()}
        jobs |= dict.fromkeys(map(tuple, own))
        typed_jobs.update(map(tuple, own) if block is typed else ())
        notes |= dict.fromkeys(lines)
    grid = [*jobs]
    shared = " ".join(one.lstrip("+") for one in _list_shared(grid))
    if not _has_numbered_folders(sweep):
        if plan.tuned:
            raise ConfigError("tune= numbers the folders of its jobs; leave hydra.sweep.subdir out")
        sweep.resolve_stale_runs(sorted({one.parent for one in sweep.folder.glob(f"*/{ORIGIN}")}))
        show_lines([*_format_title(len(grid), shared), *notes])
        save_sweep_record(sweep, plan, grid)
        return launch_jobs(sweep, launcher, grid)

    plan.project = describe_project(Path.cwd(), sweep.folder, named)
    transient = (*FOLDER_KEYS, STORED_CONF_KEY)
    plan.hydra = [one for one in places if override_key(one) not in transient]
    choose_intervals(sweep, plan, grid)
    folders = JobFolders(sweep, plan)
    if plan.tuned:
        # It imports pandas.
        from fedlocal.cli.sweeps.tuning import run_tuned_sweep

        show_lines(notes)
        run_tuned_sweep(sweep, launcher, plan, folders, grid, typed_jobs)
    else:
        work = folders.assign(grid, typed_jobs)
        plan.replace_cells(_list_cells(grid, work.numbers))
        show_lines([*_format_title(len({*work.numbers}), shared), *work.lines, *notes])
        save_sweep_record(sweep, plan, grid)
        launch_work(sweep, launcher, plan, folders, work)
    refused = {int(number) for code, number in read_failed_jobs(sweep.folder) if code == 2}
    if sweep.plan and not folders.extended and set() < folders.changed <= refused:
        # Every later resume would repeat the mistake.
        save_plan(sweep.folder, sweep.plan)


def _list_shared(jobs: Sequence[Overrides]) -> list[str]:
    return [one for one in jobs[0] if all(one in job for job in jobs)]


def _format_title(size: int, shared: str) -> list[str]:
    return [f"{size} jobs{f', all with {shared}' * bool(shared)}"] * (size > 1)


def _list_cells(jobs: Sequence[Overrides], numbers: Sequence[int]) -> list[Cell]:
    """Return the cells of a sweep without `tune=`. A folder that several jobs share is in one."""
    cells = dict[Overrides, list[int]]()
    for number, job in sorted(dict(zip(numbers[::-1], jobs[::-1], strict=True)).items()):
        cells.setdefault(tuple(x for x in job if override_key(x) != "seed"), []).append(number)
    return [
        Cell([*shared], [Candidate({}, [], own)], Choice([Trial({})]), None, own)
        for shared, own in cells.items()
    ]


def _check_jobs(sweep: Sweep, block: Block, jobs: Sequence[Overrides]) -> list[DictConfig]:
    """Compose enough jobs to check every option and every key, since the first may take hours."""
    checked, configs, shared = set[str](), list[DictConfig](), _list_shared(jobs)
    grid = {str(one.input_line) for one in sweep.parse_grid()}
    typed = block.values.keys() - block.inherited
    for job in jobs:
        if checked.issuperset(forms := [strip_numeric_value(one) for one in job]) and configs:
            continue
        checked.update(forms)
        name = " ".join(one.lstrip("+") for one in job if one not in shared)
        try:
            configs.append(cfg := sweep.loader.load_sweep_config(sweep.cfg, [*job]))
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
    return configs
