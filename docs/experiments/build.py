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
from pathlib import Path

import numpy as np
import pandas as pd
from crossed import crossed_table, draw_crossed
from experiment import Experiment, Finding
from findings import EXPERIMENTS
from result_table import AXIS, HERE, chosen, collect, last_points, read, settings_of
from tuning import draw_ranking, ranks

from fedlocal.report.analysis.series import COSTS, Series
from fedlocal.report.figures.lines import Design
from fedlocal.report.figures.panels import Curve, Plot, draw_panels, join_points
from fedlocal.report.printing import name_of
from fedlocal.report.tabular.paper_table import paper_table

PART = re.compile("(?<=<!-- results -->\n).*(?=<!-- end -->)", re.DOTALL)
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
        f"Means and deviations over {results.seeds.max()} seeds, at the end of the runs:\n",
        tabled(experiment, best),
        *(["| finding | seen | |\n|---|---|---|"] if experiment.findings else []),
        *(f"| {one.text} | {seen(one, name, results)} | {verdict(one, name, results)} |"
          for one in experiment.findings),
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


def figures(name: str) -> dict[str, Path]:
    """Return the file of each figure by its metric."""
    experiment, folder = EXPERIMENTS[name], HERE / "figures"
    first = {experiment.y: folder / f"{name}.svg"}
    if not experiment.also:
        return first
    return first | {experiment.also: folder / f"{name}_{experiment.also}.svg"}


def table(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return the table of all settings."""
    keys = settings_of(results)
    ends = list(last_points(results).groupby(keys, sort=False))
    rows = [end.set_index("metric") for _, end in ends]
    settings = [
        dict(zip(keys, values, strict=True)) | _tuned(experiment, row)
        for (values, _), row in zip(ends, rows, strict=True)
    ]
    return _table(experiment, settings, rows)


def crossed(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return the table with a column for each value of some settings."""
    return crossed_table(*_across(experiment, results), experiment.y)


def _across(
    experiment: Experiment, results: pd.DataFrame
) -> tuple[pd.DataFrame, list[str], list[str]]:
    """Return the ends of the runs, the settings of the rows, and those of the columns."""
    rows = [key for key in settings_of(results) if key not in experiment.across]
    return last_points(results), rows, [*experiment.across]


def ranking(experiment: Experiment, results: pd.DataFrame) -> str:
    """Return a table for each value of x, the best strategy first."""
    texts = []
    for value, these in results.groupby(experiment.x, sort=False):
        scores = these[these.metric == experiment.y].sort_values("mean", ascending=False)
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
    return {key: f"{row['mean'][key]:g}"} if key else {}


def _table(experiment: Experiment, settings: list[dict[str, str]], rows: list[pd.DataFrame]) -> str:
    """Return a table in Markdown; each of the rows has its metrics as index."""
    values = {
        metric: [tuple(row.loc[metric, MOMENTS]) for row in rows] for metric in experiment.columns
    }
    return paper_table(settings, values, experiment.unmeasured).markdown()


def label_of(x: str) -> str:
    """Return the label of an axis, which may be a setting."""
    return AXIS[x].label if x in AXIS else x


def values(finding: Finding, name: str, results: pd.DataFrame) -> tuple[float, float]:
    """Return the two values that a finding compares.

    A setting that is tuned has its best value, unless the finding names another.
    """
    best = chosen(name, results)

    def value(settings: dict[str, str]) -> float:
        rows = last_points(results if EXPERIMENTS[name].tuned in settings else best)
        rows = rows[rows.metric == finding.metric]
        for key, wanted in settings.items():
            rows = rows[rows[key] == wanted]
        (found,) = rows["mean"]
        return found

    return value(finding.lower), value(finding.higher)


def holds(finding: Finding, name: str, results: pd.DataFrame) -> bool:
    """Return whether the runs show a finding."""
    lower, higher = values(finding, name, results)
    return lower <= finding.factor * higher


def seen(finding: Finding, name: str, results: pd.DataFrame) -> str:
    """Return the values that a finding compares, as text."""
    return "{:.3g} and {:.3g}".format(*values(finding, name, results))


def verdict(finding: Finding, name: str, results: pd.DataFrame) -> str:
    """Return whether the runs show a finding, as text."""
    return "yes" if holds(finding, name, results) else "**no**"


def overview() -> str:
    """Return the generated part of the index: each page with its figure."""
    lines = []
    for name in EXPERIMENTS:
        title = (HERE / f"{name}.md").read_text(encoding="utf-8").splitlines()[0].removeprefix("# ")
        lines.append(f"## [{title}]({name}.md)\n\n![{title}](figures/{name}.svg)\n")
    return "\n".join(lines)


def draw(name: str, results: pd.DataFrame) -> None:
    """Draw the figures of an experiment from all its results."""
    experiment = EXPERIMENTS[name]
    if experiment.x != experiment.tuned:
        results = chosen(name, results)
    for metric, file in figures(name).items():
        if experiment.ranks:
            draw_ranking(results, metric, experiment.x, file)
        elif experiment.across:
            draw_crossed(*_across(experiment, results), metric, file)
        else:
            draw_curves(results, metric, experiment, file)
    for cost in experiment.against:
        draw_against(results, cost, experiment, HERE / f"figures/{name}_{cost}.svg")


def draw_against(results: pd.DataFrame, cost: str, experiment: Experiment, file: Path) -> None:
    """Draw y over a cost, of which the results have a curve over the same axis."""
    keys, curves = settings_of(results), []
    for settings, rows in results.groupby(keys, sort=False):
        shown, spent = (rows[rows.metric == metric] for metric in (experiment.y, cost))
        x = np.interp(shown.x, [0, *spent.x], [0, *spent["mean"]]).tolist()
        curve = Series(x, shown["mean"].tolist(), shown.deviation.tolist())
        curves.append(Curve(dict(zip(keys, settings, strict=True)), curve))
    plot = Plot(curves, COSTS[cost], name_of(experiment.y), losses=True)
    draw_panels(plot, file, Design([experiment.panel] if experiment.panel else []))


def draw_curves(results: pd.DataFrame, metric: str, experiment: Experiment, file: Path) -> None:
    """Draw a metric over an axis or over a setting."""
    x, keys, shown = experiment.x, settings_of(results), results[results.metric == metric]
    if x in AXIS:
        curves = [
            Curve(
                dict(zip(keys, settings, strict=True)),
                Series(*(rows[column].tolist() for column in ("x", "mean", "deviation"))),
            )
            for settings, rows in shown.groupby(keys, sort=False)
        ]
    else:
        points = [
            (dict(row[keys]), row.x, row["mean"], row.deviation) for _, row in shown.iterrows()
        ]
        curves = join_points(points, x)
    plot = Plot(curves, label_of(x), name_of(metric), x not in AXIS, losses="loss" in metric)
    draw_panels(plot, file, Design([experiment.panel] if experiment.panel else []))


def page(name: str) -> str:
    """Return a page with its generated part renewed."""
    generated = overview() if name == "index" else part(name, read(name))
    return PART.sub(lambda _: generated, (HERE / f"{name}.md").read_text(encoding="utf-8"))


def main() -> None:
    """Build all pages, after the results of a folder if one is given."""
    for given in map(Path, sys.argv[1:]):
        file = HERE / f"results/{given.resolve().name}.csv"
        collect(given.resolve()).to_csv(file, index=False, float_format="%.5g")
    for name in EXPERIMENTS:
        draw(name, read(name))
    for name in (*EXPERIMENTS, "index"):
        (HERE / f"{name}.md").write_text(page(name), encoding="utf-8")


if __name__ == "__main__":
    main()
