"""Builds the pages of the experiments from the results of their runs.

    uv run fedlocal -m experiment=vrl_noniid hydra.sweep.dir=runs/vrl_noniid
    uv run python docs/experiments/build.py runs/vrl_noniid

The first argument is a folder of finished runs with the name of its experiment; its curves go into
results/. Without it the pages are built from the results that are there. A page is written by hand
but for the part between two markers, so no number of a run is typed.
"""

import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from claims import CLAIMS
from crossed import crossed_table
from drawing import draw, figures, label_of, split_across
from experiment import Experiment, Finding
from findings import EXPERIMENTS
from result_table import HERE, chosen, collect, last_points, read, settings_of
from tuning import ranks

from fedlocal.report.analysis.series import COSTS
from fedlocal.report.printing import name_of
from fedlocal.report.tabular.paper_table import paper_table

# The marker names the experiment, unless the page has the same name.
PART = re.compile(r"(<!-- results (?:(\w+) )?-->\n).*?(?=<!-- end -->)", re.DOTALL)
PAGES = [name for name, experiment in EXPERIMENTS.items() if not experiment.page]
EDGE = "† The best value is at the edge of the grid, so a value outside it may be better.\n"
MOMENTS = ["mean", "deviation", "seeds"]


def part(name: str, results: pd.DataFrame) -> str:
    """Return the generated part of a page from all results of its experiment."""
    experiment, best = EXPERIMENTS[name], chosen(name, results)
    tabled = ranking if experiment.ranks else crossed if experiment.across else table
    *first, last = (shlex.join(command) for command in commands(name))
    by = " and ".join(experiment.across) or label_of(experiment.x)
    return "\n".join([
        *(f"    {command}" for command in first),
        f"    {last}    # {best.attrs['runs']} runs\n",
        *(
            f"![{name_of(metric)} by {by}](figures/{file.name})\n"
            for metric, file in figures(name).items()
        ),
        *(
            f"![{name_of(experiment.y)} by {COSTS[cost]}](figures/{name}_{cost}.svg)\n"
            for cost in experiment.against
        ),
        experiment.caption.format(results.seeds.max()) + "\n",
        tabled(experiment, best),
        *(["| finding | seen | |\n|---|---|---|"] if experiment.findings else []),
        *(f"| {one.finding.text} | {' and '.join(map(format_value, one.values))} | {one.verdict} |"
          for one in judge_findings(experiment.findings, name, results)),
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


def table(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return the table of all settings."""
    keys = settings_of(results)
    ends = list(last_points(results).groupby(keys, sort=False))
    rows = [end.set_index("metric") for _, end in ends]
    settings = [
        dict(zip(keys, values, strict=True)) | _tuned(experiment, row)
        for (values, _), row in zip(ends, rows, strict=True)
    ]
    for one, row in zip(settings, rows, strict=True):
        if row["mean"].get("at_edge"):
            one[experiment.tuned] += " †"
    text = _table(experiment, settings, rows)
    return f"{text}\n{EDGE}" if "†" in text else text


def crossed(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return the table with a column for each value of some settings."""
    return crossed_table(*split_across(experiment, results), experiment.y)


def ranking(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return a table for each value of x, the best strategy first."""
    texts = []
    for value, these in results.groupby(experiment.x, sort=False):
        scores = these[these.metric == experiment.y]
        # The default algorithm orders ties differently on each processor.
        scores = scores.sort_values("mean", ascending=False, kind="stable")
        places = ranks(scores["mean"], scores.deviation / scores.seeds**0.5)
        rows = [these[these.strategy == name].set_index("metric") for name in scores.strategy]
        settings = [
            {"rank": place, "strategy": name} | _tuned(experiment, row)
            for place, name, row in zip(places, scores.strategy, rows, strict=True)
        ]
        texts.append(f"\n`{experiment.x}={value}`:\n\n{_table(experiment, settings, rows)}")
    return "\n".join(texts)


def _tuned(experiment: Experiment, row: pd.DataFrame) -> dict[str, str]:
    """Return the best value of the setting that is tuned, if one is."""
    key = experiment.tuned
    return {key: format_value(row["mean"][key])} if key else {}


def _table(experiment: Experiment, settings: list[dict[str, str]], rows: list[pd.DataFrame]) -> str:
    """Return a table in Markdown; each of the rows has its metrics as index."""
    values = {
        metric: [tuple(row.loc[metric, MOMENTS]) for row in rows] for metric in experiment.columns
    }
    return paper_table(settings, values, experiment.unmeasured).markdown()


class Outcome(NamedTuple):
    """A finding with the two values that it compares."""

    finding: Finding
    values: tuple[float, float]

    @property
    def verdict(self) -> str:
        """Text that says whether the runs show the finding."""
        lower, higher = self.values
        return "yes" if lower <= self.finding.factor * higher else "**no**"


def judge_findings(findings: Sequence[Finding], name: str, results: pd.DataFrame) -> list[Outcome]:
    """Return the outcome of each finding.

    A setting that is tuned has its best value, unless the finding names another.
    """
    ends, best = last_points(results), last_points(chosen(name, results))

    def value(metric: str, settings: dict[str, str]) -> float:
        rows = ends if EXPERIMENTS[name].tuned in settings else best
        for key, wanted in ({"metric": metric} | settings).items():
            rows = rows[rows[key] == wanted]
        (found,) = rows["mean"]
        return found

    return [
        Outcome(one, (value(one.metric, one.lower), value(one.metric, one.higher)))
        for one in findings
    ]


def format_value(value: float) -> str:
    """Return a value with three significant digits, or a dash for a missed target."""
    return "-" if np.isnan(value) else f"{float(f'{value:.3g}'):,.12g}"


def tabulate_claims() -> str:
    """Return the table of the papers' claims, each judged by some findings of an experiment."""
    lines = ["| paper | claim | our result | holds here |", "|---|---|---|---|"]
    for paper, claims in CLAIMS.items():
        for text, name, places, result in claims:
            experiment, results = EXPERIMENTS[name], read(name)
            findings = [experiment.findings[place] for place in places]
            outcomes = judge_findings(findings, name, results)
            shown = result.format(*(format_value(x) for one in outcomes for x in one.values))
            first, *others = {one.verdict for one in outcomes}
            link = f"[{text}]({experiment.page or name}.md)"
            lines.append(f"| {paper} | {link} | {shown} | {'partly' if others else first} |")
    return "\n".join([*lines, ""])


def overview() -> str:
    """Return the generated part of the index: each page with its figure."""
    lines = []
    for name in PAGES:
        title = (HERE / f"{name}.md").read_text(encoding="utf-8").splitlines()[0].removeprefix("# ")
        lines.append(f"## [{title}]({name}.md)\n\n![{title}](figures/{name}.svg)\n")
    return "\n".join(lines)


def page(name: str) -> str:
    """Return a page with its generated parts renewed."""

    def renew_part(found: re.Match[str]) -> str:
        key, of_index = found[2] or name, {"index": overview, "claims": tabulate_claims}
        return found[1] + (of_index[key]() if key in of_index else part(key, read(key)))

    return PART.sub(renew_part, (HERE / f"{name}.md").read_text(encoding="utf-8"))


def main() -> None:
    """Build all pages, after the results of a folder if one is given."""
    for given in map(Path, sys.argv[1:]):
        file = HERE / f"results/{given.resolve().name}.csv"
        collect(given.resolve()).to_csv(file, index=False, float_format="%.5g")
    for name in EXPERIMENTS:
        draw(name, read(name))
    for name in (*PAGES, "index"):
        (HERE / f"{name}.md").write_text(page(name), encoding="utf-8")


if __name__ == "__main__":
    main()
