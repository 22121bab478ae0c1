"""Command `fedlocal-report DIR...`: tables, curves and a page of runs."""

import argparse
import sys
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

from fedlocal.report.runs import FinishedRun
from fedlocal.report.units import bytes_per_second, seconds
from fedlocal.utils.escaping import is_number, visible

# Option, key of the clock, parser, help.
CLOCK: tuple[tuple[str, str, Callable[[str], Any], str], ...] = (
    ("--latency", "latency_seconds", seconds, "each way: 50ms; us, ms or s"),
    (
        "--bandwidth",
        "bandwidth_bytes",
        bytes_per_second,
        "of a client's link, each way: 100Mbit is 100 million bits a second, 12.5MB the same in"
        " bytes; bit, kbit, Mbit, Gbit or B, kB, MB, GB, all decimal",
    ),
    ("--seconds-per-step", "seconds_per_step", seconds, "mean of a local step: 10ms; us, ms or s"),
    ("--seconds-per-example", "seconds_per_example", seconds, "added for each of a step: 50us"),
    ("--region-latency", "region_latency_seconds", seconds, "between regions and global server"),
    ("--region-bandwidth", "region_bandwidth_bytes", bytes_per_second, "of a region's link"),
)
WIDTHS = {"column": 3.3, "page": 7.0}


def main(arguments: list[str] | None = None) -> None:
    """Write the report; exits with 2 if there is no run or an option does not fit."""
    options = _parser().parse_args(arguments)
    # These take a second to import, which --help need not wait for.
    from fedlocal.report.for_paper import for_paper
    from fedlocal.report.groups import select
    from fedlocal.report.panels import draw_groups
    from fedlocal.report.report import ReportOptions, report_on
    from fedlocal.report.show import show, show_table
    from fedlocal.report.unfinished import read_all_runs
    from fedlocal.report.write import write_report

    try:
        clock = {
            key: read(given)
            for option, key, read, _ in CLOCK
            if (given := getattr(options, option.strip("-").replace("-", "_"))) is not None
        }
        if options.html:
            from fedlocal.report.page import check_plotly

            check_plotly()
        runs, notes = read_all_runs(options.folders)
        runs = select(runs, options.only)
        into = _place(options.out, options.folders, runs, bool(clock))
        if options.by and not options.best:
            raise ValueError("--by chooses for --best; give both, as --best lr --by " + options.by)
        if options.against is not None and not options.compare:
            raise ValueError(
                "--against names the baseline of --compare; give both, as --compare strategy"
                f" --against {options.against}"
            )
        chosen = ReportOptions(
            *(options.heat, options.metric, options.target, clock),
            *(options.best, options.by, options.label, options.compare),
        )
        report = report_on(runs, chosen)
        # They may explain why a comparison is refused.
        _tell([*notes, *report.notes])
        paper = for_paper(report, options.columns, options.across, options.against)
        table = options.table and _inside(options.out, options.table)
        write_report(report, into, options.html)
        paper.write(into, table)
        if options.figure is not None:
            design = report.design._replace(panels=options.panel, width=_inches(options.width))
            figure = _inside(options.out, options.figure)
            _tell(draw_groups(report.shown, figure, options.y, options.x, design))
    except (ValueError, OSError) as error:
        _tell([str(error)])
        sys.exit(2)
    if table or options.columns or options.across or options.best or options.compare:
        for one in filter(None, [paper.results, paper.comparison]):
            show_table(one)
        print(visible(f"{len(runs)} run{'s' * (len(runs) > 1)} -> {into}"))
    else:
        show(report, into)


def _tell(lines: list[str]) -> None:
    for line in lines:
        print(visible(f"fedlocal-report: {line}"), file=sys.stderr)


def _keys(text: str) -> list[str]:
    return [*dict.fromkeys(filter(None, map(str.strip, text.split(","))))]


def _inches(width: str) -> float:
    """Return the width of a figure."""
    inches = WIDTHS.get(width) or (float(width) if is_number(width) else 0.0)
    if not 2 <= inches <= 50:
        raise ValueError(f"--width must be column, page, or 2 to 50 inches, got {width}")
    return inches


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="fedlocal-report",
        description="Draw and tabulate the runs in or below the given folders. Runs that differ"
        " in seed and fold alone are averaged; unfinished runs are marked and kept apart.",
    )
    parser.add_argument("folders", nargs="+", type=Path, metavar="DIR")
    parser.add_argument(
        "--out",
        type=Path,
        help="where the files go (DIR; for several, a new folder in reports/; with another clock"
        " DIR-replayed)",
    )
    parser.add_argument(
        "--only", action="append", default=[], metavar="KEY=VALUE",
        help="take the runs with this setting, dataset=digits; may be given several times",
    )  # fmt: skip
    parser.add_argument(
        "--html", action="store_true", help="write report.html too, one interactive file"
    )
    parser.add_argument(
        "--heat", metavar="KEY,KEY", help="rows and columns of the heat map (K,H if both vary)"
    )
    parser.add_argument(
        "--metric", help="of the heat map, at the end of a run (test_accuracy, or train_loss)"
    )
    parser.add_argument(
        "--target",
        type=float,
        metavar="ACCURACY",
        help="test accuracy to which time is measured, 0.9 (the best that half of the settings"
        " reach)",
    )
    parser.add_argument(
        "--compare", type=_keys, default=[], metavar="KEY",
        help="write comparison.csv: differences between the values of a setting, as strategy,"
        " with intervals and p, within each combination of the others",
    )  # fmt: skip
    parser.add_argument(
        "--against", metavar="VALUE",
        help="compare every value of --compare with this baseline, as fedavg (the best one)",
    )  # fmt: skip
    parser.add_argument(
        "--best", type=_keys, default=[], metavar="KEY",
        help="take each method at its best value of a setting, as lr",
    )  # fmt: skip
    parser.add_argument("--by", metavar="METRIC", help="that chooses it (validation_accuracy)")
    parser.add_argument(
        "--label", action="append", default=[], metavar="NAME=TEXT",
        help="print a value, a setting or a metric as this text; may be given several times",
    )  # fmt: skip
    figure = parser.add_argument_group(
        "a figure for a paper", "Colours stand for methods, dashes and panels for other settings."
    )
    figure.add_argument(
        "--figure",
        type=Path,
        metavar="FILE",
        help="write it here; .svg, .pdf or .png; a name without a folder goes to --out",
    )
    figure.add_argument(
        "--y", default="train_loss", metavar="METRIC", help="or roc, calibration (%(default)s)"
    )
    figure.add_argument("--x", default="local_steps", metavar="AXIS", help="(%(default)s)")
    figure.add_argument(
        "--panel", type=_keys, default=[], metavar="KEY,KEY", help="with a panel for each value"
    )
    figure.add_argument("--width", default="page", help="column, page or inches (%(default)s)")
    table = parser.add_argument_group(
        "a table for a paper", "The settings that vary, and metrics at the end of the runs."
    )
    table.add_argument(
        "--table",
        type=Path,
        metavar="FILE",
        help="write it here; .tex or .md; a name without a folder goes to --out",
    )
    table.add_argument(
        "--columns",
        type=_keys,
        default=[],
        metavar="METRIC,METRIC",
        help="rounds, steps, bytes and seconds are the costs of --target (accuracies and costs)",
    )
    table.add_argument(
        "--across", type=_keys, default=[], metavar="KEY,KEY",
        help="settings with a column for each value, or client",
    )  # fmt: skip
    clock = parser.add_argument_group(
        "another clock",
        "Seconds as they would have been; the rest of each run's clock stays as it was. Several"
        " values between commas go to the clients in turn.",
    )
    for option, _, _, about in CLOCK:
        clock.add_argument(option, metavar="VALUE", help=about)
    return parser


def _place(out: Path | None, folders: list[Path], runs: list[FinishedRun], clock: bool) -> Path:
    """Return the folder to write into: with another clock never a run's own."""
    here = folders[0].resolve()
    if out is None and len(folders) > 1:
        # A comparison belongs to none of them.
        return Path(f"reports/{datetime.now():%Y-%m-%d/%H-%M-%S-%f}")
    if not clock:
        return out or folders[0]
    into = out or here.with_name(f"{here.name}-replayed")
    if into.resolve() in {run.folder for run in runs}:
        raise ValueError(
            f"--out {into} is a run's folder, which keeps the seconds of its own clock"
        )
    return into


def _inside(out: Path | None, file: Path) -> Path:
    """Return the place of a file: in --out if it is given and the file names no folder."""
    return out / file if out is not None and file.name == str(file) else file


if __name__ == "__main__":
    main()
