"""The `fedlocal` command: a Hydra app around one job.

torch is imported when a job starts, so help, completion and most errors do not wait for it.
"""

import logging
import os
import shlex
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import hydra
from hydra.core.hydra_config import HydraConfig
from hydra.errors import HydraException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from yaml import YAMLError

from fedlocal.cli.failures import (
    Diverged,
    end_job,
    exit_codes,
    is_unreported_failure,
    refuse,
    remove_unused,
    tell,
)
from fedlocal.cli.lazy_help import lazy_help_allowed
from fedlocal.cli.restarts import note_folder, with_former_folder
from fedlocal.cli.resume_arguments import resume_arguments
from fedlocal.config.arguments import (
    check_spelling,
    digits_as_text,
    keys_of_each_job,
    users_folders,
    with_limit,
    with_sweep,
)
from fedlocal.config.compose import Composed, describe_run, filled_in, group_choices
from fedlocal.config.errors import ConfigError
from fedlocal.config.hydra_state import extend_hydra
from fedlocal.config.named_clients import assume_count, refers_to_partition
from fedlocal.config.search import use_goal_direction
from fedlocal.config.unused_settings import tell_unread
from fedlocal.jobs.legacy_recipes import with_legacy_recipes
from fedlocal.report.sweep import SweepReport, show_failed
from fedlocal.utils.escaping import visible
from fedlocal.utils.interrupt import Interrupted, defer_signals
from fedlocal.utils.outputs import NOTICES, keep_outputs
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.reading import read_json
from fedlocal.utils.run_layout import FAILED, ORIGIN, SUMMARY

if TYPE_CHECKING:
    from fedlocal.config.build import Job

# Errors before a job starts, which the user can fix.
REFUSED = (HydraException, OmegaConfBaseException, YAMLError, ConfigError, ValueError, OSError)

# Clients whose preparation takes seconds: up to ten for a million, and more with a partition scheme
# that draws one client after another.
MANY = 200_000
# Logger of the sweeper for Optuna.
SEARCH = "hydra_plugins.hydra_optuna_sweeper._impl"


def main() -> None:
    """Run the command; exit with code 2 and one line for user errors, 1 and a traceback for bugs.

    A single run that diverges ends with code 1 and one line.
    In a sweep the other jobs continue; the code of a bug takes precedence.
    """
    keep_outputs()
    extend_hydra()
    codes, typed = [0], sys.argv[1:]
    SweepReport.folder = None
    logging.getLogger(SEARCH).addFilter(is_unreported_failure)

    @hydra.main(version_base="1.3", config_path="pkg://fedlocal.conf", config_name="config")
    def app(cfg: DictConfig) -> float | None:
        if not _rank():
            note_folder(typed, HydraConfig.get().runtime.output_dir)
        return attempt(cfg, codes)()

    # Otherwise Hydra prints an abridged traceback and exits with 1.
    os.environ["HYDRA_FULL_ERROR"] = "1"
    try:
        _find_modules_in(os.getcwd())
        check_spelling(sys.argv[1:])
        given = [digits_as_text(argument) for argument in resume_arguments(sys.argv[1:])]
        arguments = keys_of_each_job(with_limit(with_sweep(with_legacy_recipes(given))))
        use_goal_direction()
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and {"-m", "--multirun"} & {*arguments}:
            raise ConfigError("torchrun runs one job; start it once for each job of a sweep")
        if _rank():
            arguments += ["hydra.run.dir=.", "hydra.output_subdir=null"]
        else:
            arguments = with_former_folder(typed, arguments)
        # Hydra's parser accepts a flag only before or after all overrides.
        sys.argv[1:] = sorted(arguments, key=lambda given: given not in ("-m", "--multirun"))
        with NOTICES.once_each(), lazy_help_allowed():
            app()
    except REFUSED as error:
        codes.append(refuse(error))
    except Interrupted as stop:
        place = SweepReport.folder or stop.folder
        tell(f"interrupted {stop}; resume with fedlocal {shlex.quote(f'resume={place}')}")
        sys.exit(stop.code)
    except KeyboardInterrupt:
        tell("interrupted")
        sys.exit(130)
    finally:
        if SweepReport.folder is not None:
            if SweepReport.untold:
                show_failed(SweepReport.folder / FAILED)
            codes += exit_codes(SweepReport.folder)
            remove_unused(SweepReport.folder)
    if any(codes):
        sys.exit(min(code for code in codes if code))


def prepare_job(
    cfg: DictConfig, held: list[int] | None, stacked: bool
) -> Callable[[], float | None]:
    """Check one job; return a function that runs it and returns the goal's last metric value.

    Args:
        cfg: The job's configuration, which is Hydra's for the time being.
        held: Signals held back for jobs that run at once; None if the job holds them back itself.
        stacked: Whether the job is one of a stack.
    """
    from fedlocal.cli.stacked_sweep import join_stack
    from fedlocal.config.build import build
    from fedlocal.jobs.kept_settings import keep_settings, stored_reading
    from fedlocal.jobs.run import run_without_files

    _find_modules_in(HydraConfig.get().runtime.cwd)
    for handler in logging.root.handlers if _sweep() is not None else ():
        if type(handler) is logging.StreamHandler:
            handler.addFilter(NOTICES)
    folder = Path(HydraConfig.get().runtime.output_dir)
    keep_settings(cfg, _fill_overrides(cfg), folder)
    if isinstance(cfg.K, int) and cfg.K >= MANY and _sweep() is None and not _rank():
        tell(f"preparing {cfg.K:,} clients")
    job = build(cfg, stored_reading(cfg, _fill_overrides(cfg), folder))
    if job.simulation.train is None:
        raise ConfigError(
            f"dataset={_read_composition(cfg).choices['dataset']} needs SuperNodes that hold the"
            " data; start it with fedlocal-deploy run, as docs/deployment.md says"
        )
    if _rank():
        return partial(run_without_files, job)
    # A refusal is one line.
    tell_unread(*_read_composition(cfg))
    description = describe_run(_read_composition(cfg))
    if cfg.name and _sweep() is not None:
        # Several jobs may have the name.
        description["name"] += f" {folder.name}"
    if cfg.baselines is True and _sweep() is None and not (folder / ORIGIN).exists():
        tell("baselines=true adds jobs to a sweep; give -m")
    if stacked:
        job = join_stack(job, description["config"], folder.name)
    if job.engine is not None:
        # Other processes compose the configuration again, and find the kept settings themselves.
        folders = users_folders(HydraConfig.get().runtime.config_sources)
        description["overrides"] = [*description["overrides"], *_partition(cfg), *folders]
    return partial(_run, job, folder, description, _sweep(), held)


def _run(
    job: "Job",
    folder: Path,
    description: dict[str, Any],
    sweep: str | None,
    held: list[int] | None,
) -> float | None:
    from fedlocal.config.run_banner import print_first_lines
    from fedlocal.data.folds import Site
    from fedlocal.jobs.job_names import line_name
    from fedlocal.jobs.run import run_job
    from fedlocal.report.show import show_published_run, show_rounds, time_spent
    from fedlocal.rounds.goal import larger_is_better
    from fedlocal.runs.callbacks.progress_bar import rate, status
    from fedlocal.runs.results.result_files import last, read_divergence

    if job.copies and NOTICES.is_new(f"{job.shared} {job.copies}"):
        shared = "1 example is" if job.shared == 1 else f"{job.shared} examples are"
        copies = "1 copy" if job.copies == 1 else f"{job.copies} copies"
        print(
            f"{shared} held by more than one client, with {copies} in addition to the originals;"
            " weights by example count are split among the copies, so that each example counts"
            " once"
        )
    mixing = job.simulation.strategy.mixing.describe(len(job.simulation.clients))
    if mixing and sweep is None:
        print(visible(mixing))
    finished = _read_modification_time(folder / SUMMARY)
    if job.engine is not None:
        if sweep is None:
            # Output of the job's own process is not shown.
            print_first_lines(job, description)
        history = job.engine.run_job(job, folder, description, sweep)
    else:
        with defer_signals() if held is None else nullcontext(held) as signals:
            history = run_job(job, folder, description, sweep, signals)
    if sweep is None:
        show_rounds(history)
        if how := job.simulation.cohort.about:
            print(how)
        if PUBLISHED in description:
            show_published_run(folder)
    name, before = description["name"], ""
    if finished == _read_modification_time(folder / SUMMARY):
        # It may have been asked for another length.
        name, before = (stored := read_json(folder / SUMMARY))["name"], " (finished before)"
        if (old := stored["config"].get("name")) != description["config"].get("name"):
            before = f" (finished before, and keeps its name {old or '(unnamed)'})"
    row = history[-1]
    if job.simulation.has_personal:
        # A mean over personal models on the data of all clients compares with no other run.
        row = row | {"test_accuracy": None, "test_r2": None}
    if isinstance(job.tested, Site):
        row = row | {"client_accuracy_mean": None}
    spent = time_spent(read_json(folder / SUMMARY)) if sweep is None else ""
    reached = f"{status(row)}  {rate(row)}{spent} -> {folder}{before}"
    name = name if sweep is None else line_name(folder, description, sweep)
    print(visible(f"{name}  {reached}"))
    if reason := read_divergence(folder):
        ended = f"{name} ended after round {history[-1]['round']}: {reason}"
        if sweep is None:
            raise Diverged(ended)
        tell(ended)
        # A hyperparameter search continues with other values.
        larger = larger_is_better(job.simulation.goal.column, job.simulation.goal.mode)
        return -inf if larger else inf
    return last(history, job.simulation.goal.column)


def _read_modification_time(path: Path) -> int:
    """Return when a file was written, in nanoseconds; 0 if there is none."""
    return path.stat().st_mtime_ns if path.exists() else 0


def _rank() -> int:
    """Return the index of this process among those of torchrun; only rank 0 writes files."""
    return int(os.environ.get("RANK", "0"))


def _find_modules_in(folder: str) -> None:
    """Make the user's own files importable by `_target_`, in every process of a sweep."""
    if folder not in sys.path:
        sys.path.append(folder)


def attempt(
    cfg: DictConfig, codes: list[int], held: list[int] | None = None, stacked: bool = False
) -> Callable[[], float | None]:
    """Prepare a job; return a function that runs it and returns None if either step fails.

    Args:
        cfg: See `prepare_job`.
        codes: Gets the exit code of a job that fails.
        held: See `prepare_job`.
        stacked: See `prepare_job`.
    """
    conf = HydraConfig.get()

    def result_of(step: Callable[[], Any]) -> Any:
        try:
            return step()
        except Exception as error:
            codes.append(end_job(conf, error))
            return None

    run = result_of(partial(prepare_job, cfg, held, stacked))
    return partial(result_of, run) if run else lambda: None


def _read_composition(cfg: DictConfig) -> Composed:
    conf = HydraConfig.get()
    given: Any = OmegaConf.to_container(conf.overrides.task)
    return Composed(cfg, filled_in(given, cfg), group_choices(conf.runtime.choices))


def _fill_overrides(cfg: DictConfig) -> list[str]:
    """Return the overrides of a job whose data may not have decided `K` yet."""
    with assume_count(cfg):
        return _read_composition(cfg).overrides


def _partition(cfg: DictConfig) -> list[str]:
    """Return the override for a partition that is chosen only by a reference to it.

    The overrides that other processes get have values in place of references.
    """
    composed, task = _read_composition(cfg), HydraConfig.get().overrides.task
    chosen = f"partition={composed.choices.get('partition')}"
    is_needed = refers_to_partition(OmegaConf.create(task)) and chosen not in composed.overrides
    return [chosen] if is_needed else []


def _sweep() -> str | None:
    """Return the folder name of the sweep, None for a single run."""
    conf = HydraConfig.get()
    return "/".join(Path(conf.sweep.dir).parts[-2:]) if conf.mode == RunMode.MULTIRUN else None
