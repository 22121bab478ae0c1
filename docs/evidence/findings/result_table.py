"""Results of the experiments as tables: a row for each setting, metric and point."""

from collections.abc import Sequence
from math import ceil, nan
from pathlib import Path

import pandas as pd
from experiment import Finding
from findings import EXPERIMENTS
from omegaconf import OmegaConf
from papers import PAIRED_EXPERIMENTS
from seed_values import summarize_seeds
from tuning import at_best
from verdicts import Outcome, judge_finding

from fedlocal.report.analysis.metrics import (
    AXES,
    COSTS,
    compute_learning_curve,
    get_last_value,
    list_logged_metrics,
)
from fedlocal.report.runs import FinishedRun, read_formulas, read_runs
from fedlocal.report.selection.columns import list_stated_keys
from fedlocal.report.selection.groups import Group, group_runs, list_settings
from fedlocal.report.settings import list_varied_keys

HERE = Path(__file__).resolve().parent
# Values of a run's summary.
TO_TARGET = ("rounds_to_target", "bytes_to_target", "sim_seconds_to_target")
# Value of a setting that a method does not have.
ABSENT = "-"
# Points of a curve that are kept.
MOST = 50
# Columns of the results besides the settings.
NUMBERS = ["seeds", "metric", "x", "mean", "deviation", "values"]


def collect(folder: Path) -> pd.DataFrame:
    """Return the results of finished runs: a row for each setting, metric and point.

    The last point of each curve has the last values of its runs. Where x is a setting, it is the
    only one.
    """
    experiment = EXPERIMENTS[folder.name]
    runs = read_runs([folder])
    groups = [group._replace(settings={**group.all_settings}) for group in group_runs(runs)]
    measured = {*list_logged_metrics(groups), *COSTS, *TO_TARGET} - {experiment.tuned}
    wanted = dict.fromkeys([*experiment.metrics, experiment.also])
    metrics = [metric for metric in wanted if metric in measured]
    # The same data may have another place on each machine.
    places = {argument.partition("=")[0] for argument in experiment.arguments.split()}
    # A report also shows conditions that a formula derives from the command's settings.
    derived = {key for run in runs for key in read_formulas(run) or ()} - {*list_stated_keys(runs)}
    omitted = places | derived
    check_command(folder.name, {key for group in groups for key in group.settings} - omitted)
    keys = [key for key in list_varied_keys(list_settings(groups)) if key not in omitted]
    rows = []
    for group in groups:
        settings = {key: group.settings.get(key) or ABSENT for key in keys}
        ends = {metric: [get_final(run, metric) for run in group.runs] for metric in metrics}
        for metric, measure in experiment.measures:
            ends[metric] = [nan if run.diverged else measure(run, runs) for run in group.runs]
        for metric, values in ends.items():
            points = sample_curve(group, metric, experiment.x)
            points = points or [{"x": float(settings.get(experiment.x, nan))}]
            by_seed = pd.Series(values, [run.seed for run in group.runs], dtype=float)
            points[-1] |= summarize_seeds(by_seed)
            rows += [{**settings, "seeds": group.size, "metric": metric, **one} for one in points]
    results = pd.DataFrame(rows)
    return results if folder.name in PAIRED_EXPERIMENTS else results.drop(columns="values")


def get_final(run: FinishedRun, metric: str) -> float | None:
    """Return a run's last value of a metric; None for the cost of a target that it missed."""
    return run.summary[metric] if metric in TO_TARGET else get_last_value(run, metric)


def sample_curve(group: Group, metric: str, axis: str) -> list[dict[str, float]]:
    """Return evenly spaced points of a curve, and its last one; none if there is no curve."""
    if axis not in AXES:
        return []
    curve = compute_learning_curve(group, metric, AXES[axis])
    deviations = curve.deviation or [0.0] * len(curve.x)
    points = [
        {"x": x, "mean": mean, "deviation": deviation}
        for x, mean, deviation in zip(curve.x, curve.mean, deviations, strict=True)
    ]
    stride = max(1, ceil(len(points) / MOST))
    return points[:-1:stride] + points[-1:]


def check_command(name: str, given: set[str]) -> None:
    """Refuse runs with settings that the command on the page does not have."""
    conf = OmegaConf.load(HERE.parents[2] / f"conf/experiment/{name}.yaml")
    sweeps = " ".join(EXPERIMENTS[name].sweeps).split()
    named = {setting.partition("=")[0] for setting in sweeps}
    others = given - {"experiment", "name", *conf.hydra.sweeper.params, *named}
    if others:
        raise SystemExit(
            f"the runs of {name} were given {', '.join(sorted(others))}, which the command on its"
            " page does not have; run that command"
        )


def has_results(name: str) -> bool:
    """Return whether an experiment has run; its protocol is committed before that."""
    return (HERE / f"results/{name}.csv").exists()


def read(name: str) -> pd.DataFrame:
    """Read the results of an experiment; settings are texts."""
    file = HERE / f"results/{name}.csv"
    texts = dict.fromkeys(pd.read_csv(file, nrows=0).columns.difference(NUMBERS), str)
    return pd.read_csv(file, dtype=texts)


def chosen(name: str, results: pd.DataFrame) -> pd.DataFrame:
    """Return the results of an experiment at the best values of the setting that is tuned."""
    experiment, keys = EXPERIMENTS[name], settings_of(results)
    runs = results.drop_duplicates(keys).seeds.sum()
    if experiment.tuned:
        ends = last_points(results)
        results = at_best(results, ends, experiment.tuned, experiment.tuned_by, keys)
    if experiment.derive:
        results = experiment.derive(results)
    results.attrs["runs"] = runs
    return results


def settings_of(results: pd.DataFrame) -> list[str]:
    """Return the settings that vary."""
    return [key for key in results if key not in NUMBERS]


def last_points(results: pd.DataFrame) -> pd.DataFrame:
    """Return the end of each curve."""
    return results.drop_duplicates([*settings_of(results), "metric"], keep="last")


def judge_findings(findings: Sequence[Finding], name: str, results: pd.DataFrame) -> list[Outcome]:
    """Return the outcome of each finding.

    A setting that is tuned has its best value, unless the finding names another.
    """
    ends = last_points(results)
    best = last_points(chosen(name, results))

    def find_row(metric: str, settings: dict[str, str]) -> pd.Series:
        rows = ends if EXPERIMENTS[name].tuned in settings else best
        for key, wanted in ({"metric": metric} | settings).items():
            rows = rows[rows[key] == wanted]
        ((_, row),) = rows.iterrows()
        return row

    return [
        judge_finding(one, find_row(one.metric, one.lower), find_row(one.metric, one.higher))
        for one in findings
    ]
