"""Run a sweep: with any of Hydra's sweepers, or by default as a grid of the missing jobs."""

from collections.abc import Callable, Sequence
from typing import Any, cast

from hydra._internal.callbacks import Callbacks
from hydra.core.config_loader import ConfigLoader
from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext
from omegaconf import DictConfig, ListConfig, OmegaConf

from fedlocal.cli.sweeps.jobs import (
    assign_job_folders,
    has_numbered_folders,
    launch_plan,
    strip_numeric_value,
)
from fedlocal.cli.sweeps.keys import MAX_GRID_POINTS, MAX_JOBS, check_sweep_size, list_jobs
from fedlocal.cli.sweeps.sweep import Overrides, Sweep
from fedlocal.settings.errors import COMPOSITION_ERRORS, ConfigError, format_error_line
from fedlocal.settings.known_keys import TUNE_KEYS
from fedlocal.settings.overrides import is_under_any_key, list_overrides
from fedlocal.settings.per_strategy import get_setting_key
from fedlocal.settings.search import GRID_SAMPLER, GRID_SWEEPER, is_search
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.files.run_layout import TUNING
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.spelling import to_stored_spelling

# Maximum number of runs that a message lists.
MAX_LISTED_RUNS = 5
# Keys in which repetitions differ. Choosing among them would choose luck.
_REPEAT_KEYS = ("seed", "dataset.fold", "dataset.held_out")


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


def run_grid_sweep(sweep: Sweep, launcher: Launcher) -> None:
    """Check a grid's jobs before the first of them starts, and launch them."""
    tuned_keys = _read_tuned_keys(sweep)
    jobs, notes = list_jobs(sweep)
    shared = [one for one in jobs[0] if all(one in job for job in jobs)]
    _check_jobs(sweep, jobs, shared)
    if tuned_keys:
        # It imports pandas.
        from fedlocal.cli.sweeps.tuning import run_tuned_sweep

        show_lines(notes)
        return run_tuned_sweep(sweep, launcher, jobs, tuned_keys)
    plan = assign_job_folders(jobs, sweep)
    with_all = f", all with {' '.join(one.lstrip('+') for one in shared)}" * bool(shared)
    title = [f"{plan.size} jobs{with_all}"] * (plan.size > 1)
    lines = [*title, *plan.lines]
    if plan.others:
        listed = ", ".join(
            f"{run.folder.name} ({' '.join(x for x in run.origin.overrides if x not in shared)})"
            for run in plan.others[:MAX_LISTED_RUNS]
        )
        if len(plan.others) > MAX_LISTED_RUNS:
            listed += f" and {len(plan.others) - MAX_LISTED_RUNS} more"
        lines.append(f"other runs remain in the folder and are included in the report: {listed}")
    show_lines([*lines, *notes])
    launch_plan(sweep, launcher, plan, [*jobs, *(run.origin.overrides for run in plan.others)])


def _read_tuned_keys(sweep: Sweep) -> list[str]:
    """Return the keys of `tune=`; [] for a plain sweep.

    Raises:
        ConfigError: The keys cannot be tuned, or the folder holds a sweep that tunes others.
    """
    overrides = sweep.parse_overrides()
    swept = [get_setting_key(str(one.input_line)) for one in overrides if one.is_sweep_override()]
    if any(key in swept for key in TUNE_KEYS):
        raise ConfigError(
            "tune and tune_seeds cannot be swept; for several keys, write tune=[lr,H]"
        )
    stated = sweep.cfg.get("tune")
    listed = stated if isinstance(stated, ListConfig) else [stated] * bool(stated)
    if not (keys := [*dict.fromkeys(to_stored_spelling(str(key)) for key in listed)]):
        if (sweep.folder / TUNING).exists():
            raise ConfigError(
                f"{sweep.folder} holds a tuned sweep, whose reports show only chosen values; give"
                " its tune= again, or another hydra.sweep.dir"
            )
        return []
    for key in keys:
        if key in _REPEAT_KEYS or key.endswith(".seed"):
            raise ConfigError(f"tune={key} would choose the luckiest repetition; tune a setting")
        if not any(is_under_any_key(one, [key]) for one in swept):
            raise ConfigError(
                f"tune={key} needs values to choose from, and {key} is not swept"
                f"{did_you_mean(key, swept)}; list them, as in lr=0.03,0.1,0.3 tune=lr"
            )
    if type(count := sweep.cfg.tune_seeds) is not int or count < 1:
        raise ConfigError(f"tune_seeds must be a number of seeds >= 1, got {count}")
    if not has_numbered_folders(sweep):
        raise ConfigError("tune= numbers the folders of its jobs; leave hydra.sweep.subdir out")
    return keys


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
