"""Report at the end of a sweep, in its folder and on the terminal."""

import sys
import traceback
from pathlib import Path
from typing import Any

from hydra.experimental.callback import Callback
from omegaconf import DictConfig

from fedlocal.migrations import FORMAT
from fedlocal.settings.search import tolerate_failed_last_grid_trial
from fedlocal.utils.files.run_layout import FAILED, SUMMARY
from fedlocal.utils.files.writing import delete_file
from fedlocal.utils.text import escape_control_characters


class SweepReport(Callback):
    """Hydra callback that writes the report when a multirun ends.

    Hydra writes the argument `format` into multirun.yaml, which records the sweep's file format.
    """

    def __init__(self, format: int = FORMAT) -> None:
        assert format == FORMAT, "conf/config.yaml names another format than fedlocal.migrations"

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Delete the list of failures of an earlier start."""
        delete_file(Path(config.hydra.sweep.dir, FAILED))
        tolerate_failed_last_grid_trial(config.hydra.sweeper)

    def on_multirun_end(self, config: DictConfig, **kwargs: Any) -> None:
        """Write the tables and figures of the jobs, or exit with an error."""
        folder = Path(config.hydra.sweep.dir)
        # Hydra would turn an exception into a warning, and the command would succeed.
        try:
            _write_sweep_report(folder, "submitit_folder" in config.hydra.launcher)
        except (ValueError, OSError) as error:
            _print_notes([f"the report of {folder} is not written: {error}"])
            sys.exit(2)
        except Exception as error:
            traceback.print_exception(error)
            _print_notes([f"the report of {folder} is not written: {error!r}"])
            sys.exit(1)


def _write_sweep_report(folder: Path, has_remote_jobs: bool) -> None:
    # Every command imports this file, and few end a sweep.
    from fedlocal.report.folder import delete_report
    from fedlocal.report.report import ReportOptions, build_report
    from fedlocal.report.runs import find_folders_containing, read_runs
    from fedlocal.report.selection.study import compare_with_plans, open_sweeps
    from fedlocal.report.write import (
        list_outdated_comparison_notes,
        show_report,
        show_winner_command,
        update_report,
    )

    runs = read_runs([folder]) if find_folders_containing([folder], SUMMARY) else []
    study = compare_with_plans(open_sweeps([folder], runs), runs)
    if not study.runs:
        # It would show runs that have left the sweep.
        delete_report(folder)
        if has_remote_jobs:
            # They have printed their errors into their own files.
            _show_failed_jobs(folder / FAILED)
        return
    report = build_report(study.runs, ReportOptions(gaps=study.gaps))
    _print_notes(report.notes)
    # First the table: the figures take a few seconds.
    show_report(report, folder)
    _show_failed_jobs(folder / FAILED)
    show_winner_command(report)
    _print_notes([*update_report(report, folder), *list_outdated_comparison_notes(report, folder)])


def _print_notes(lines: list[str]) -> None:
    for line in lines:
        print(escape_control_characters(f"fedlocal: {line}"), file=sys.stderr)


def _show_failed_jobs(file: Path) -> None:
    """Print the failed jobs listed in a sweep's failed.txt to stderr, sorted by job number.

    This repeats their errors, which may have scrolled far above the table of results.
    """
    lines = file.read_text(encoding="utf-8").splitlines() if file.is_file() else []
    # Each reads "job 1 (lr=-1): ...".
    jobs = [line.partition(" in ")[2] for line in lines]
    if jobs:
        print("fedlocal: without a result:", file=sys.stderr)
    for job in sorted(jobs, key=lambda job: int(job.split()[1].rstrip(":"))):
        print(f"  {job}", file=sys.stderr)
