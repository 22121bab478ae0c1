"""Results of the experiments as tables: a row for each setting, metric and point."""

from math import nan
from pathlib import Path
from statistics import fmean, stdev

import pandas as pd
from findings import EXPERIMENTS
from omegaconf import OmegaConf
from tuning import at_best

from fedlocal.report.analysis.series import AXES, COSTS, metrics_of, series, summarize_last_values
from fedlocal.report.runs import Group, read_runs
from fedlocal.report.selection.groups import groups_of, varied_settings

HERE = Path(__file__).resolve().parent
AXIS = {axis.key: axis for axis in AXES}
# Values of a run's summary.
TO_TARGET = ("rounds_to_target", "bytes_to_target", "sim_seconds_to_target")
# Points of a curve that are kept.
MOST = 50
# Columns of the results besides the settings.
NUMBERS = ["seeds", "metric", "x", "mean", "deviation"]


def collect(folder: Path) -> pd.DataFrame:
    """Return the results of finished runs: a row for each setting, metric and point.

    The last point of each curve has the last values of its runs. Where x is a setting, it is the
    only one.
    """
    experiment, groups = EXPERIMENTS[folder.name], groups_of(read_runs([folder]))
    measured = {*metrics_of(groups), *COSTS, *TO_TARGET} - {experiment.tuned}
    wanted = (*experiment.columns, *experiment.kept, experiment.also)
    # The same data may have another place on each machine.
    places = {argument.partition("=")[0] for argument in experiment.arguments.split()}
    check_command(folder.name, {key for group in groups for key in group.settings} - places)
    keys = [key for key in varied_settings(groups) if key not in places]
    rows = []
    for group in groups:
        settings = {key: group.settings.get(key) or "-" for key in keys}
        for metric in (one for one in wanted if one in measured):
            points = []
            if experiment.x in AXIS and metric not in TO_TARGET:
                x, mean, deviation = series(group, metric, AXIS[experiment.x])
                points = list(zip(x, mean, deviation or [0.0] * len(x), strict=True))
                # The chosen points or every n-th, and the last one.
                kept = [point for point in points if point[0] in experiment.points]
                kept = kept or points[:: -(-len(points) // MOST)]
                points = kept if kept[-1] == points[-1] else [*kept, points[-1]]
            end = points.pop()[0] if points else float(settings.get(experiment.x, nan))
            value = (
                to_target(group, metric)
                if metric in TO_TARGET
                else summarize_last_values(group, metric)
            )
            for point in [*points, (end, *value)]:
                numbers = dict(zip(NUMBERS, (group.size, metric, *point), strict=True))
                rows.append({**settings, **numbers})
        for metric, measure in experiment.measures:
            values = pd.Series([measure(run) for run in group.runs])
            moments = values.mean(skipna=False), values.std(skipna=False)
            numbers = dict(zip(NUMBERS, (group.size, metric, nan, *moments), strict=True))
            rows.append({**settings, **numbers})
    return pd.DataFrame(rows)


def check_command(name: str, given: set[str]) -> None:
    """Refuse runs with settings that the command on the page does not have."""
    conf = OmegaConf.load(HERE.parents[1] / f"conf/experiment/{name}.yaml")
    sweeps = " ".join(EXPERIMENTS[name].sweeps).split()
    named = {setting.partition("=")[0] for setting in sweeps}
    others = given - {"experiment", *conf.hydra.sweeper.params, *named}
    if others:
        raise SystemExit(
            f"the runs of {name} were given {', '.join(sorted(others))}, which the command on its"
            " page does not have; run that command"
        )


def to_target(group: Group, key: str) -> tuple[float, float]:
    """Return mean and deviation of a value of the summary; NaN if a run misses its target."""
    values = [run.summary[key] for run in group.runs]
    if None in values:
        return nan, nan
    return fmean(values), stdev(values) if len(values) > 1 else 0.0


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
