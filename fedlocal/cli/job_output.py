"""Print what the command shows before and after the rounds of a job."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedlocal.builders.banner import print_run_banner
from fedlocal.builders.job import Job
from fedlocal.data.held_out import Site
from fedlocal.jobs.job_names import format_job_log_label
from fedlocal.migrations import read_stored
from fedlocal.report.analysis.metrics import (
    SCORE_MEANINGS,
    mask_incomparable_metrics,
    read_selected_scores,
)
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.show import (
    format_time_spent,
    show_measured_network_traffic,
    show_rounds,
    show_run_against_published,
)
from fedlocal.rounds.clock.arrivals import RealClock
from fedlocal.rounds.goal import Goal, find_budget
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.callbacks.progress_bar import format_round_metrics, format_round_speed
from fedlocal.runtime.vmapped import format_execution_notice
from fedlocal.utils.files.run_layout import SUMMARY
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.text import escape_control_characters


def print_job_startup_notes(job: Job, run_metadata: dict[str, Any], sweep_name: str | None) -> None:
    """Print a job's copies of examples; for a single run its aggregation rule, too."""
    shared, copies = job.num_shared_examples, job.num_redundant_examples
    if copies and NOTICES.is_new(f"{shared} {copies}"):
        print(
            f"{shared} {'example is' if shared == 1 else 'examples are'} held by more than one"
            f" client, with {copies} {'copy' if copies == 1 else 'copies'} in addition to the"
            " originals; weights by example count are split among the copies, so that each example"
            " counts once"
        )
    if sweep_name is not None:
        return
    sim = job.simulation
    if isinstance(sim, Simulation) and (mixing := sim.strategy.mixing.describe(len(sim.clients))):
        print(escape_control_characters(mixing))
    if job.engine is not None:
        # The output of the engine's server process is not shown.
        print_run_banner(job, run_metadata)


def print_result(
    job: Job,
    folder: Path,
    run_metadata: dict[str, Any],
    sweep_name: str | None,
    history: list[Row],
    was_finished: bool,
    progress: str,
) -> str:
    """Print a job's final metrics, and return the run's name as it was printed.

    A single run also gets a table of its rounds, and notes on its goal and its communication. The
    line ends with the `progress` of the sweep, and says if the run `was_finished` before.
    """
    name = run_metadata["name"]
    summary = read_stored("summary", folder / SUMMARY)
    note = spent = ""
    if was_finished:
        # This command may have given another length, which is part of the default name.
        name = summary["name"]
        note = " (finished before)"
        if (old := summary["config"].get("name")) != run_metadata["config"].get("name"):
            note = f" (finished before, and keeps its name {old or '(unnamed)'})"
    if sweep_name is None:
        is_measured = isinstance(job.simulation.clock, RealClock)
        show_rounds(
            history, names=DisplayNames(time_kind="measured") if is_measured else DEFAULT_NAMES
        )
        meaning = SCORE_MEANINGS.get(summary.get("own_models", ""))
        losses = summary.get("test_loss"), summary.get("validation_loss")
        if meaning and losses != (None, None):
            print(f"test_* and validation_* {meaning}")
        if isinstance(job.simulation, Simulation) and (executor := job.simulation.runner.about):
            print(format_execution_notice(executor))
        for line in _describe_goal_outcome(job.simulation.goal, history):
            print(escape_control_characters(f"goal: {line}"))
        if PUBLISHED in run_metadata:
            show_run_against_published(folder)
        if isinstance(job.simulation, Simulation):
            show_measured_network_traffic(summary)
        spent = format_time_spent(summary)
    else:
        name = format_job_log_label(folder, run_metadata, sweep_name)
    scores = read_selected_scores(summary, history)
    row = history[-1] | scores
    # These scores would mislead in a comparison of runs.
    if summary.get("own_models") in SCORE_MEANINGS:
        row = mask_incomparable_metrics(row, summary)
    if isinstance(job.test_part, Site):
        row = row | {"client_accuracy_mean": None}
    selected = f"best round {summary['best_round']}: " if scores else ""
    print(
        escape_control_characters(
            f"{name}  {selected}{format_round_metrics(row)}  {format_round_speed(row)}{spent}"
            f" -> {folder}{note}{progress}"
        )
    )
    return name


def _describe_goal_outcome(goal: Goal, history: list[Row]) -> Iterator[str]:
    """Yield whether the run reached its target, and whether early stopping ended it."""
    if budget := find_budget(goal):
        spent = history[-1][budget.column]
        yield f"by round {len(history)}, the run spent {spent:g} of its budget of {budget}"
        return
    rows = [row for row in history if row.get(goal.column) is not None]
    if goal.target is not None:
        first = goal.summary(rows)["rounds_to_target"]
        outcome = "was not reached" if first is None else f"was reached in round {first}"
        yield f"the target {goal.column} of {goal.target:g} {outcome}"
    if goal.met(rows) and not (goal.stop and goal.reached(rows[-1])):
        yield f"early stopping, because {goal.column} no longer improved"
