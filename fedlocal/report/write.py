"""Write a whole report to its folder, and print it on the terminal."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain
from math import isclose
from pathlib import Path
from typing import Any

from fedlocal.migrations import read_stored
from fedlocal.report.analysis.metrics import Row
from fedlocal.report.analysis.predictions import (
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.results import TARGET_COSTS, Measure
from fedlocal.report.figures.drawing import WIDE_INCHES, draw_plot
from fedlocal.report.figures.heat_maps import build_heat_maps, draw_heat_maps
from fedlocal.report.figures.plots import (
    CLASSIFIER_CURVES,
    build_classifier_plot,
    build_client_plot,
    draw_training_curves,
)
from fedlocal.report.folder import delete_outdated_files, has_report, replace_report_files
from fedlocal.report.notes.protocols import note_implied_keys
from fedlocal.report.ranking import build_answer, build_target_plot, rank_configurations
from fedlocal.report.report import Report
from fedlocal.report.runs import FinishedRun, read_hydra_yaml
from fedlocal.report.selection.groups import Caveat, get_found_caveats, has_grown_loss
from fedlocal.report.settings import count_combinations, flatten_config_to_strings, list_varied_keys
from fedlocal.report.show import (
    RUN_COLUMNS,
    print_metrics_table,
    show_published_comparisons,
    show_table,
)
from fedlocal.report.tabular.csv_files import (
    tabulate_groups,
    tabulate_runs,
    tabulate_target_costs,
    write_csv,
)
from fedlocal.report.tabular.published import build_published_table, tabulate_published
from fedlocal.report.tabular.results import (
    PaperTables,
    build_chosen_table,
    build_client_table,
    build_cost_table,
    build_group_table,
    build_paper_tables,
    build_run_table,
    tabulate_candidates,
)
from fedlocal.report.tabular.table import Table, to_markdown, write_table
from fedlocal.settings.known_keys import MATCHED_JOBS
from fedlocal.settings.overrides import is_under_any_key, override_key, read_search_path
from fedlocal.settings.per_strategy import PER_STRATEGY, drop_per_strategy_overrides
from fedlocal.utils.files.checksums import digest_json
from fedlocal.utils.files.reading import read_modification_time
from fedlocal.utils.files.run_layout import CURVES, ORIGIN, SUMMARY
from fedlocal.utils.machine.systems import format_command
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.source_code import get_version_with_source_hash
from fedlocal.utils.text import escape_markdown, format_count

# With more conditions, a ranking is printed as one line for each.
MAX_RANKED_CONDITIONS = 4
# Keys that belong to one job of a sweep.
_JOB_KEYS = ("seed", "hydra", MATCHED_JOBS)


def write_report(
    report: Report, output_folder: Path, html: bool = False, paper: PaperTables | None = None
) -> None:
    """Write a report's tables and figures; with `html` its page, and with `paper` its comparison.

    Raises:
        FileRefused: A file that no report has written is in the way; nothing is written.
    """
    with replace_report_files(output_folder) as draft:
        _write_tables(report, draft)
        _draw_figures(report, draft)
        if paper is not None and paper.comparison is not None:
            _write_formats(draft / "comparison", paper.differences, paper.comparison)
        if html:
            # Its graphs are built from their strategies, which need torch.
            from fedlocal.report.webpage.page import write_html_report

            write_html_report(report, draft / "report.html")


def update_report(report: Report, output_folder: Path) -> list[str]:
    """Write a report with the default options, unless the folder holds it already.

    If its runs have changed, the files that options have asked for are deleted, with a note.
    """
    choices = [group.choices for group in report.groups]
    rows = tabulate_runs(report.runs, report.run_keys), _tabulate_all_rows(report)
    shown = rows, report.target, report.run_table_notes, report.warnings, choices
    times = [read_modification_time(run.folder / SUMMARY) for run in report.runs]
    version = get_version_with_source_hash()
    content = digest_json({"shown": repr(shown), "times": times, "by": version})
    if has_report(output_folder, content):
        return []
    with replace_report_files(output_folder, content) as draft:
        _write_tables(report, draft)
        _draw_figures(report, draft)
        outdated = delete_outdated_files(output_folder, draft)
    note = f"removed {', '.join(outdated)}, as the runs have changed; see fedlocal-report"
    return [note] * bool(outdated)


def list_outdated_comparison_notes(report: Report, output_folder: Path) -> list[str]:
    """Return a note if the comparison.csv in `output_folder` is older than some run; else []."""
    comparison = output_folder / "comparison.csv"
    summaries = (run.folder / SUMMARY for run in report.runs)
    newest = max((path.stat().st_mtime_ns for path in summaries if path.exists()), default=0)
    if not comparison.exists() or comparison.stat().st_mtime_ns >= newest:
        return []
    return [
        f"{output_folder / 'comparison'}.* are older than some of the runs; write them again with"
        " fedlocal-report --compare"
    ]


def _tabulate_all_rows(report: Report) -> list[Row]:
    return tabulate_groups([*report.groups, *report.empty_rows])


def _write_tables(report: Report, folder: Path) -> None:
    table = build_run_table(report).add_notes(report.run_table_notes)
    rows = tabulate_runs(report.runs, report.run_keys)
    _write_formats(folder / "summary", rows, table, table.drop_constant_columns())
    table = build_group_table(report).add_notes(report.comparability_notes)
    rows = _tabulate_all_rows(report)
    _write_formats(folder / "groups", rows, table, table.drop_constant_columns())
    if report.target is not None:
        table = build_cost_table(report, [Measure(cost, report.target) for cost in TARGET_COSTS])
        rows = tabulate_target_costs(report.groups, report.target)
        _write_formats(folder / "target", rows, table.add_notes(report.comparability_notes))
    if report.has_stated_target:
        answer = build_answer(report)
        table = answer.table.add_notes([*answer.conclusions, *report.ranking_notes])
        text = f"{escape_markdown(answer.title)}:\n\n{to_markdown(table)}"
        (folder / "target.md").write_text(text, encoding="utf-8", newline="")
    if report.tuned_keys:
        # The candidates would not fit a page.
        tables = build_chosen_table(report), build_chosen_table(report, with_candidates=False)
        _write_formats(folder / "chosen_values", tabulate_candidates(report.groups), *tables)
    if published := report.published_comparisons:
        table = build_published_table(published, report.names)
        _write_formats(folder / "published", tabulate_published(published), table)
    if parts := split_groups_by_test_client(report.displayed_groups):
        table, rows = build_client_table(report, parts)
        _write_formats(folder / "by_client", rows, table)
    if report.warnings:
        items = "".join(f"- {escape_markdown(line)}\n" for line in report.warnings)
        (folder / "warnings.md").write_text(items, encoding="utf-8", newline="")


def _write_formats(
    stem: Path, rows: Sequence[Row], table: Table, printed: Table | None = None
) -> None:
    """Write `rows` as .csv, and `table` as .md and, unless `printed` replaces it, as .tex."""
    write_csv(rows, stem.with_suffix(".csv"))
    write_table(table, stem.with_suffix(".md"))
    write_table(printed or table, stem.with_suffix(".tex"))


def _draw_figures(report: Report, folder: Path) -> None:
    groups = report.displayed_groups
    options = report.figure_options
    draw_training_curves(groups, folder / CURVES, options)
    plots = {"clients": build_client_plot(report.groups, report.names)}
    if "auc" in list_prediction_metrics(groups):
        plots |= {kind: build_classifier_plot(groups, kind) for kind in CLASSIFIER_CURVES}
    for name, plot in plots.items():
        if plot.curves:
            draw_plot(plot, folder / f"{name}.png", options)
    if report.has_stated_target and (found := build_target_plot(report)):
        draw_plot(found, folder / "target.png", options._replace(width=WIDE_INCHES))
    if report.heat_map_keys is not None:
        maps = build_heat_maps(report.groups, report.heat_map_keys, report.metric, report.names)
        draw_heat_maps(maps, folder / "heat.png")


def show_report(report: Report, folder: Path) -> None:
    """Print the shared settings, a table of results, its notes, and the folder of the report.

    Runs that differ only in seed and fold are averaged into one row. With a stated target, a
    ranking replaces the final values, unless the runs continue past their goal.
    """
    names = report.names
    runs = report.runs
    shown = [key for key in report.run_keys if key not in report.implied_keys]
    settings = [{key: run.get_setting(key) for key in shown} for run in runs]
    settings = names.merge_method_keys(settings)
    settings = [{key: names.format_value(key, row[key]) for key in row} for row in settings]
    rows = [row | one for row, one in zip(settings, tabulate_runs(runs, []), strict=True)]
    lengths = [key for key in ("round", "local_steps", "tokens") if key in rows[0]]
    keys = ["run", *settings[0], *lengths]
    texts = [{key: str(row[key]) for key in keys} for row in rows]
    shows_means = len(report.groups) < len(runs) and any(group.size > 1 for group in report.groups)
    continues = any(run.get_setting("goal.stop") == "false" for run in runs)
    shows_final_values = continues or not report.has_stated_target or bool(report.empty_rows)
    # Only the table of the configurations has the marks of such caveats.
    has_marks = bool(report.options.gaps) or any(map(get_found_caveats, runs))
    shows_runs = shows_final_values and not (shows_means or report.tuned_keys or has_marks)
    constant = [key for key in keys if count_combinations(texts, [key]) == 1]
    shared = {key: rows[0][key] for key in constant if texts[0][key]}
    show_lines(filter(None, [_describe_shared_settings(shared, len(runs))]))
    equal = Caveat.EQUAL_WEIGHTS
    unweighted = {run.folder for one in report.groups if equal in one.caveats for run in one.runs}
    if shows_runs:
        for row, run in zip(rows, runs, strict=True):
            row["run"] += f" {equal.mark}" * (run.folder in unweighted)
            row["run"] += f" {Caveat.GROWN_LOSS.mark}" * has_grown_loss(run)
        print_metrics_table(rows, list_varied_keys(texts), names)
    elif shows_final_values:
        show_table(build_paper_tables(report).results)
    show_published_comparisons(report.published_comparisons, names)
    if report.has_stated_target:
        notes = [] if shows_final_values else report.ranking_notes
        answer = build_answer(report)
        if len(answer.outcomes) > MAX_RANKED_CONDITIONS:
            title = f"{answer.title}, is in {folder / 'target.md'}. The winners:"
            # No cell is shown, and so no mark needs its note.
            notes = [note for note in notes if not note.startswith(Caveat.GROWN_LOSS.mark)]
            show_lines([*notes, title, *answer.conclusions])
        else:
            show_lines([f"{answer.title}:"])
            show_table(answer.table.add_notes(notes))
            show_lines([*chain.from_iterable(answer.outcomes), answer.clock])
    if report.tuned_keys:
        print("Chosen values:")
        show_table(build_chosen_table(report))
    show_lines([f"{format_count(len(runs), 'run')} -> {folder}"])
    if shows_runs:
        show_lines(note_implied_keys(report.groups, report.implied_keys, names))
        show_lines([f"{equal.mark}: {equal.meaning}."] * bool(unweighted))
        show_lines(report.run_table_notes)


def _describe_shared_settings(shared: Row, run_count: int) -> str:
    """Format the values that all runs share as a line such as "all runs: K=8; ran 20 rounds".

    >>> _describe_shared_settings({"metrics": "{mae:{_target_:fedlocal.MeanAbsoluteError}}"}, 1)
    'metrics=[mae]'
    """
    # Built-in metrics without options are listed by their names.
    metrics = re.sub(r":\{_target_:fedlocal\.[\w.]+\}", "", shared.get("metrics", ""))
    if re.fullmatch(r"\{[\w,]+\}", metrics):
        shared = shared | {"metrics": f"[{metrics[1:-1]}]"}
    keys = [key for key in shared if key not in (*RUN_COLUMNS, PER_STRATEGY)]
    settings = " ".join(f"{key}={shared[key]}" for key in keys)
    nouns = {"round": "round", "local_steps": "local step"}
    known = [key for key in nouns if shared.get(key) is not None]
    length = " and ".join(format_count(shared[key], nouns[key]) for key in known)
    text = "; ".join(filter(None, [settings, length and f"ran {length}"]))
    return f"all runs: {text}" if text and run_count > 1 else text


def show_winner_command(report: Report) -> None:
    """Print the command of the fastest configuration, if there is one condition and a command."""
    if not report.has_stated_target:
        return
    target, _, ((winner, *_), *other_conditions) = rank_configurations(report)
    runs = winner.group.runs
    has_commands = all((run.folder / ORIGIN).exists() for run in runs)
    if other_conditions or not winner.can_win or not has_commands:
        return
    first, *others = (_list_overrides(run, report.options.clock or {}) for run in runs)
    goal = [f"goal.target={float(target.value)}"]
    # The runs' commands lack a target that was added to their sweep later.
    stored = flatten_config_to_strings(runs[0].summary["config"])
    if stored.get("goal.metric") != target.metric:
        goal = [f"goal.metric={target.metric}", "goal.mode=auto", *goal]
    elif isclose(float(stored.get("goal.target") or "nan"), target.value):
        goal = []
    # A fold, or a value that follows the seed, differs between the runs.
    shared = [one for one in first if all(one in overrides for overrides in others)]
    shared = [one for one in shared if override_key(one) not in map(override_key, goal)]
    search_path = list[str]()
    with suppress(KeyError, TypeError):
        search_path = read_search_path(read_hydra_yaml(runs[0].folder, "hydra")["hydra"])
    show_lines(["To run the fastest:", format_command(["fedlocal", *shared, *goal, *search_path])])


def _list_overrides(run: FinishedRun, clock_changes: Mapping[str, Any]) -> list[str]:
    """Return the overrides that started a run, with the changes of the report's clock."""
    given = drop_per_strategy_overrides(read_stored("origin", run.folder / ORIGIN)["overrides"])
    changes = flatten_config_to_strings({"clock": clock_changes})
    replaced = (*_JOB_KEYS, *(["clock"] if "path" in clock_changes else changes))
    kept = [one for one in given if not is_under_any_key(override_key(one), replaced)]
    clock = [f"{key}={value}" for key, value in changes.items()]
    if "path" in clock_changes:
        return [*kept, "clock=fitted", *clock]
    if any(x.startswith("clock.region_") for x in clock) and run.get_setting("clock") != "regions":
        added = ("+" * one.startswith("clock.region_") + one for one in clock)
        return [*kept, "clock._target_=fedlocal.RegionClock", *added]
    return kept + clock
