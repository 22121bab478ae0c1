"""Command `fedlocal-report DIR...`: tables, curves and a page of runs."""

import argparse
import re
import shutil
import sys
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedlocal.report.runs import FinishedRun, is_unfinished
from fedlocal.utils.checks import parse_bandwidth, parse_seconds
from fedlocal.utils.files.run_layout import ORIGIN, SWEEP
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.outputs import ignore_stdio_errors, show_lines
from fedlocal.utils.spelling import ALIAS_PATTERN, match_spelling
from fedlocal.utils.text import escape_control_characters, format_count, is_number

# The key of the clock that each option replaces, and the option's help.
CLOCK_OPTIONS = {
    "latency": ("latency_seconds", "one-way latency, for example 50ms"),
    "bandwidth": ("bandwidth_bytes", "of a client's link in each direction, for example 100Mbit"),
    "seconds_per_step": ("seconds_per_step", "mean duration of a local step"),
    "seconds_per_example": ("seconds_per_example", "added to a step for each example in its batch"),
    "region_latency": ("region_latency_seconds", "between a region and the global server"),
    "region_bandwidth": ("region_bandwidth_bytes", "of a region's link to the global server"),
}
FIGURE_WIDTHS = {"column": 3.3, "page": 7.0}
# Most characters that options add to the name of a folder.
_MAX_ENDING = 80
_NAME = re.compile(r"[\w.]+")


def main(arguments: list[str] | None = None) -> None:
    """Run `fedlocal-report`: write and print the tables and figures of the given run folders.

    It exits with status 2 if there is no run or an option is invalid.
    """
    ignore_stdio_errors(BrokenPipeError)
    options = _build_parser().parse_args(arguments)
    # These take a second to import, which --help need not wait for.
    from fedlocal.report.analysis.metrics import ALL_AXES, is_evaluation_metric
    from fedlocal.report.analysis.points import describe_reading, parse_point
    from fedlocal.report.analysis.results import (
        explain_unknown_direction,
        get_metric_direction,
        set_metric_directions,
    )
    from fedlocal.report.figures.layout import build_palette
    from fedlocal.report.figures.plots import draw_paper_figure
    from fedlocal.report.folder import FILES, record_requested_file
    from fedlocal.report.report import ReportOptions, build_report
    from fedlocal.report.runs import read_all_runs
    from fedlocal.report.selection.baselines import filter_runs, parse_filters
    from fedlocal.report.selection.gaps import filter_gaps
    from fedlocal.report.selection.lengths import read_study_at
    from fedlocal.report.selection.study import compare_with_plans, open_sweeps
    from fedlocal.report.show import show_published_comparisons, show_table
    from fedlocal.report.tabular.results import build_paper_tables
    from fedlocal.report.tabular.table import write_table
    from fedlocal.report.write import (
        list_outdated_comparison_notes,
        show_report,
        show_winner_command,
        write_report,
    )

    try:
        clock: dict[str, Any] = {} if options.clock is None else {"path": options.clock}
        for option, (key, _) in CLOCK_OPTIONS.items():
            if (text := getattr(options, option)) is not None:
                clock[key] = parse_bandwidth(text) if "bandwidth" in key else parse_seconds(text)
        if options.html:
            from fedlocal.report.webpage.page import check_plotly_installed

            check_plotly_installed()
        point = None if options.at is None else parse_point(options.at)
        if point and point.axis == "seconds" and clock:
            raise ValueError(
                "--at seconds reads the runs' own clock; leave out the options of another clock, or"
                " give steps, rounds or bytes"
            )
        if options.last is not None and options.last < 1:
            raise ValueError(f"--last must be at least 1 evaluation, got {options.last}")
        runs, notes = read_all_runs(options.folders)
        if point and any(map(is_unfinished, runs)):
            # It says that such runs are shown.
            del notes[0]
        _respell_config_names(options, runs)
        palette = build_palette(runs)
        sweeps = open_sweeps(options.folders, runs)
        study = read_study_at(sweeps, runs, point) if point else compare_with_plans(sweeps, runs)
        if not study.runs:
            raise ValueError("no run has the length that its sweep asks for; resume the sweep")
        runs = filter_runs(study.runs, options.only)
        runs = set_metric_directions(runs, options.maximize, options.minimize)
        out_dir = _choose_output_folder(options, runs, bool(clock))
        if options.by and not options.best:
            raise ValueError(
                "--by names the metric for --best; give both, as --best lr --by " + options.by
            )
        if options.against is not None and not options.compare:
            raise ValueError(
                "--against names the baseline of --compare; give both, as --compare strategy"
                f" --against {options.against}"
            )
        requested = [*options.across, *options.panel, *_parse_comma_list(options.heat or "")]
        report_options = ReportOptions(
            options.heat,
            options.metric,
            options.target,
            clock,
            options.best,
            options.by,
            options.label,
            options.compare,
            requested + [options.x] * (options.x not in ALL_AXES),
            palette,
            point,
            options.last,
            filter_gaps(study.gaps, parse_filters(options.only)),
            study.choices,
        )
        report = build_report(runs, report_options, options.percent)
        # They may explain why a comparison is refused.
        _print_notes([*notes, *report.notes])
        paper = build_paper_tables(report, options.columns, options.across, options.against)
        for key in filter(is_evaluation_metric, options.columns):
            if not key.endswith("_std") and not get_metric_direction(key, report.groups):
                _print_notes([explain_unknown_direction(key)])
        # A file's name without a folder goes into --out.
        table, figure = (
            options.out / file if options.out and file and file.name == str(file) else file
            for file in (options.table, options.figure)
        )
        for file in filter(None, (table, figure)):
            if file.name in FILES:
                _check_keeps_full_report(options, file.parent)
        # Nothing is replaced until all files are ready.
        with TemporaryDirectory() as temporary:
            drafts = {file: Path(temporary, file.name) for file in (table, figure) if file}
            for file in drafts:
                if not (file.parent.is_dir() or file.parent.resolve() == out_dir.resolve()):
                    raise ValueError(f"{file} cannot be written: there is no folder {file.parent}")
            captions = list[str]()
            if table:
                write_table(paper.results, drafts[table])
            if figure:
                text = options.width
                width = FIGURE_WIDTHS.get(text) or (float(text) if is_number(text) else 0.0)
                if not 2 <= width <= 50:
                    raise ValueError(f"--width must be column, page, or 2 to 50 inches, got {text}")
                design = report.figure_options._replace(panels=options.panel, width=width)
                axes = options.y, options.x
                captions = draw_paper_figure(report.displayed_groups, drafts[figure], *axes, design)
                # A curve shows each evaluation by itself.
                last = None if options.x in ALL_AXES else options.last
                readings = describe_reading(point, last)
                captions += [f"for the caption of {figure.name}: {one}" for one in readings]
            write_report(report, out_dir, options.html, paper)
            for file, draft in drafts.items():
                shutil.copyfile(draft, file)
                record_requested_file(out_dir, file)
        _print_notes([f"warning of {line}" for line in report.warnings])
        _print_notes([*list_outdated_comparison_notes(report, out_dir), *captions])
    except (ValueError, OSError) as error:
        _print_notes([str(error)])
        sys.exit(2)
    if table or options.columns or options.across or options.best or options.compare:
        for paper_table in filter(None, [paper.results, paper.comparison]):
            show_table(paper_table)
        show_published_comparisons(report.published_comparisons, report.names)
        show_lines([f"{format_count(len(runs), 'run')} -> {out_dir}"])
    else:
        show_report(report, out_dir)
        show_winner_command(report)


def _respell_config_names(options: argparse.Namespace, runs: list[FinishedRun]) -> None:
    """Change the options to the spelling that the runs stored, such as `optimiser`."""
    if not ALIAS_PATTERN.search(str(options)):
        return
    configs = (flatten(run.summary.get("config", {})) for run in runs)
    names = {name for config in configs for name in _NAME.findall(str(config))}
    names |= {name.rpartition(".")[2] for name in names}
    resolve = partial(_NAME.sub, lambda found: match_spelling(found[0], names))
    for flag in ("only", "compare", "best", "panel", "across", "heat", "against", "columns"):
        if value := getattr(options, flag):
            resolved = resolve(value) if isinstance(value, str) else [*map(resolve, value)]
            setattr(options, flag, resolved)
    labels = (label.partition("=") for label in options.label)
    options.label = [resolve(name) + equals + text for name, equals, text in labels]


def _print_notes(lines: list[str]) -> None:
    """Print each line to stderr, prefixed with the command's name."""
    for line in lines:
        print(escape_control_characters(f"fedlocal-report: {line}"), file=sys.stderr)


def _parse_comma_list(text: str) -> list[str]:
    """Parse a comma-separated list into its distinct, nonempty items."""
    return [*dict.fromkeys(filter(None, map(str.strip, text.split(","))))]


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="fedlocal-report",
        description="Plot and tabulate the runs in or below the given folders. Runs that"
        " differ only in seed and fold are averaged; unfinished runs are marked and shown"
        " separately.",
    )
    parser.add_argument("folders", nargs="+", type=Path, metavar="DIR")
    parser.add_argument(
        "--out", type=Path,
        help="output folder (default: DIR; a new folder in reports/ if several folders"
        " are given; a folder beside DIR with --only, --at, --last or a clock option)",
    )  # fmt: skip
    parser.add_argument(
        "--only", action="append", default=[], metavar="KEY=VALUE",
        help="include only the runs with this setting, for example dataset=digits; may"
            " be given several times",
    )  # fmt: skip
    parser.add_argument(
        "--at", metavar="COST=VALUE",
        help="read each run at the first round that reaches these steps, rounds, bytes or seconds,"
        " for example steps=60",
    )  # fmt: skip
    parser.add_argument(
        "--last", type=int, metavar="N",
        help="report the mean of each run's last N evaluations in place of its final values",
    )  # fmt: skip
    parser.add_argument(
        "--html", action="store_true", help="also write report.html, a single interactive file"
    )
    parser.add_argument(
        "--heat", metavar="KEY,KEY",
        help="settings for the rows and columns of the heat map (default: K,H if both vary)",
    )  # fmt: skip
    parser.add_argument(
        "--metric",
        help="metric whose final value the heat map shows (default: test_accuracy, or train_loss)",
    )
    parser.add_argument(
        "--target", type=float, metavar="ACCURACY",
        help="rank the configurations by their time to this test accuracy, for example 0.9"
        " (default: the runs' goal.target)",
    )  # fmt: skip
    parser.add_argument(
        "--compare", type=_parse_comma_list, default=[], metavar="KEY",
        help="write comparison.csv with the differences between the values of this"
            " setting (for example strategy), with confidence intervals and p-values, for each"
            " combination of the other settings",
    )  # fmt: skip
    parser.add_argument(
        "--against", metavar="VALUE",
        help="compare every value of --compare with this baseline, for example fedavg"
            " (default: the best value)",
    )  # fmt: skip
    parser.add_argument(
        "--best", type=_parse_comma_list, default=[], metavar="KEY",
        help="show each method at its best value of this hyperparameter, for example"
            " lr",
    )  # fmt: skip
    parser.add_argument(
        "--by",
        metavar="METRIC",
        help="metric by which --best selects (default: validation_accuracy)",
    )
    for option, better in (("--maximize", "larger"), ("--minimize", "smaller")):
        parser.add_argument(
            option, type=_parse_comma_list, default=[], metavar="METRIC,METRIC",
            help=f"metrics whose {better} values are better, if their names do not say so",
        )  # fmt: skip
    parser.add_argument(
        "--label", action="append", default=[], metavar="NAME=TEXT",
        help="print a value, a setting or a metric as this text; may be given several times",
    )  # fmt: skip
    parser.add_argument(
        "--percent", action="store_true",
        help="show accuracies and similar fractions in percent; .csv files and --target keep"
        " fractions",
    )  # fmt: skip
    figure = parser.add_argument_group(
        "figure for a paper",
        "Colors and markers distinguish methods; line styles and panels distinguish the other"
        " settings. The command prints the text for the figure's caption.",
    )
    figure.add_argument(
        "--figure", type=Path, metavar="FILE",
        help="write the figure to this .svg, .pdf or .png file; a name without a"
        " folder goes to --out",
    )  # fmt: skip
    figure.add_argument(
        "--y", default="train_loss", metavar="METRIC",
        help="metric on the y axis, or roc or calibration (default: %(default)s)",
    )  # fmt: skip
    figure.add_argument(
        "--x", default="local_steps", metavar="AXIS",
        help="quantity on the x axis (default: %(default)s)",
    )  # fmt: skip
    figure.add_argument(
        "--panel", type=_parse_comma_list, default=[], metavar="KEY,KEY",
        help="draw one panel for each value of these settings",
    )  # fmt: skip
    figure.add_argument(
        "--width", default="page",
        help="width of the figure: column, page or a number of inches (default: %(default)s)",
    )  # fmt: skip
    table = parser.add_argument_group(
        "table for a paper",
        "The table shows the settings that vary and the final metrics of the runs.",
    )
    table.add_argument(
        "--table", type=Path, metavar="FILE",
        help="write the table to this .tex or .md file; a name without a folder goes to --out",
    )  # fmt: skip
    table.add_argument(
        "--columns", type=_parse_comma_list, default=[], metavar="METRIC,METRIC",
        help="metrics and further settings to show; rounds, steps, bytes and seconds are the costs"
        " of reaching --target (default: accuracies and costs)",
    )  # fmt: skip
    table.add_argument(
        "--across", type=_parse_comma_list, default=[], metavar="KEY,KEY",
        help="settings that get one column for each value, or the word client for one"
            " column per client",
    )  # fmt: skip
    clock = parser.add_argument_group(
        "another clock",
        "Recompute the simulated seconds with these clock settings; the other settings of each"
        " run's clock are unchanged. Comma-separated values are assigned to the clients in turn."
        " Times are in us, ms or s, and bandwidths in bit, kbit, Mbit, Gbit, B, kB, MB or GB per"
        " second, all decimal.",
    )
    clock.add_argument(
        "--clock", metavar="FILE",
        help="file of fedlocal-clock, which replaces the runs' clock and predicts their real time;"
        " of the other options, only --bandwidth applies, to the link that all processes share",
    )  # fmt: skip
    for option, (_, help_text) in CLOCK_OPTIONS.items():
        clock.add_argument(f"--{option.replace('_', '-')}", metavar="VALUE", help=help_text)
    return parser


def _choose_output_folder(
    options: argparse.Namespace, runs: list[FinishedRun], is_retimed: bool
) -> Path:
    """Return `--out`, else the input folder, or its sibling for another view of its runs.

    Raises:
        ValueError: Such a view would replace the report of a folder.
    """
    out, folders = options.out, options.folders
    if out is None and len(folders) > 1:
        # A comparison of several folders belongs in none of them.
        return Path(f"reports/{datetime.now():%Y-%m-%d/%H-%M-%S-%f}")
    ending = "-".join([*_list_view_options(options), *["replayed"] * is_retimed])
    if not ending:
        return out or folders[0]
    source = folders[0].resolve()
    ending = re.sub(r"[^\w.=]+", "-", ending).strip("-")[:_MAX_ENDING].rstrip(".")
    out_dir = out or source.with_name(f"{source.name}-{ending}")
    if is_retimed and out_dir.resolve() in {run.folder for run in runs}:
        raise ValueError(
            f"--out {out_dir} is a run's folder, which keeps the simulated times of its own clock;"
            " choose another folder"
        )
    _check_keeps_full_report(options, out_dir)
    return out_dir


def _list_view_options(options: argparse.Namespace) -> list[str]:
    """Return the options that leave out runs, or read other values than their final ones."""
    given = [("at", options.at), ("last", options.last), *(("only", x) for x in options.only)]
    return [f"--{name} {value}" for name, value in given if value is not None]


def _check_keeps_full_report(options: argparse.Namespace, folder: Path) -> None:
    """Raise ValueError if such options would replace the report of a run or a sweep."""
    is_input = folder.resolve() in {one.resolve() for one in options.folders}
    has_runs = is_input or any((folder / name).exists() for name in (SWEEP, ORIGIN))
    if has_runs and (given := _list_view_options(options)):
        raise ValueError(
            f"{folder} keeps the full report of its runs, which {given[0]} would replace; write"
            " into another folder"
        )


if __name__ == "__main__":
    main()
