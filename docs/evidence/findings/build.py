"""Builds the pages of the experiments from the results of their runs.

    uv run fedlocal -m experiment=noniid_speedup hydra.sweep.dir=runs/noniid_speedup
    uv run python docs/evidence/findings/build.py runs/noniid_speedup

The first argument is a folder of finished runs with the name of its experiment; its curves go into
results/. Without it the pages are built from the results that are there. A page is written by hand
but for the part between two markers, so no number of a run is typed.
"""

import re
import shlex
import sys
from pathlib import Path

import pandas as pd
from claims import format_table, tabulate_index
from drawing import draw, figures, label_of
from drift_study.tables import PARTS as STUDY_PARTS
from findings import EXPERIMENTS
from result_table import HERE, chosen, collect, has_results, judge_findings, last_points, read
from verdicts import describe_criterion, format_value

from fedlocal.report.analysis.metrics import COSTS
from fedlocal.report.names import get_metric_label

# The marker names the experiment, unless the page has the same name.
PART = re.compile(r"(<!-- results (?:(\w+) )?-->\n).*?(?=<!-- end -->)", re.DOTALL)
PAGES = [*dict.fromkeys(one.page or name for name, one in EXPERIMENTS.items()), "drift_by_depth"]


def part(name: str, results: pd.DataFrame) -> str:
    """Return the generated part of a page from all results of its experiment."""
    experiment, best = EXPERIMENTS[name], chosen(name, results)
    *first, last = (shlex.join(command) for command in commands(name))
    by = " and ".join(experiment.across) or label_of(experiment.x)
    return "\n".join([
        *(f"    {command}" for command in first),
        f"    {last}    # {best.attrs['runs']} runs\n",
        *(
            f"![{get_metric_label(metric)} by {by}](figures/{file.name})\n"
            for metric, file in figures(name).items()
        ),
        *(
            f"![{get_metric_label(experiment.y)} by {COSTS[cost]}](figures/{name}_{cost}.svg)\n"
            for cost in experiment.against
        ),
        f"Means over {results.seeds.max()} seeds, from the [stored table](results/{name}.csv):\n",
        *([experiment.tabulate(last_points(best))] if experiment.tabulate else []),
        *tabulate_findings(name, results),
        "",
    ])  # fmt: skip


def commands(name: str) -> list[list[str]]:
    """Return the commands that give the runs of an experiment, the sweeps last."""
    experiment = EXPERIMENTS[name]
    chosen, given = f"experiment={name}", experiment.arguments.split()
    sweeps = [["fedlocal", "-m", chosen, *given, *more.split()] for more in experiment.sweeps]
    if not experiment.before:
        return sweeps
    return [["fedlocal", chosen, *given[:1], *experiment.before.split()], *sweeps]


def tabulate_findings(name: str, results: pd.DataFrame) -> list[str]:
    """Return the lines of the table of an experiment's findings."""
    findings = EXPERIMENTS[name].findings
    rows = []
    for finding, outcome in zip(findings, judge_findings(findings, name, results), strict=True):
        means = f"{format_value(outcome.lower)} and {format_value(outcome.higher)}"
        row = {"finding": finding.text, "means": means}
        if outcome.interval:
            row["95 % interval"] = f"{finding.quantity} {outcome.interval}"
        rows.append(row | {"holds" if outcome.interval else "holds for the means": outcome.verdict})
    return format_table([*rows[0]], (row.values() for row in rows))


def describe_protocol(name: str) -> str:
    """Return the generated part of a page whose experiment has not run."""
    lines = [f"    {shlex.join(command)}" for command in commands(name)]
    lines.append("\nThis experiment has not run. It tests these findings:\n")
    lines += [f"- {one.text} ({describe_criterion(one)})" for one in EXPERIMENTS[name].findings]
    return "\n".join([*lines, ""])


def page(name: str) -> str:
    """Return a page with its generated parts renewed."""

    def renew_part(found: re.Match[str]) -> str:
        key = found[2] or name
        if key == "index":
            return found[1] + tabulate_index()
        if key in STUDY_PARTS:
            return f"{found[1]}{STUDY_PARTS[key]()}\n"
        return found[1] + (part(key, read(key)) if has_results(key) else describe_protocol(key))

    return PART.sub(renew_part, (HERE / f"{name}.md").read_text(encoding="utf-8"))


def main() -> None:
    """Build all pages, after the results of a folder if one is given."""
    for given in map(Path, sys.argv[1:]):
        file = HERE / f"results/{given.resolve().name}.csv"
        collect(given.resolve()).to_csv(file, index=False, float_format="%.5g")
    for name in filter(has_results, EXPERIMENTS):
        draw(name, read(name))
    for name in (*PAGES, "index"):
        (HERE / f"{name}.md").write_text(page(name), encoding="utf-8")


if __name__ == "__main__":
    main()
