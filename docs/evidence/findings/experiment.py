"""Types that describe an experiment: its figures, its table and what the paper states."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd

from fedlocal.report.runs import FinishedRun

SECONDS = "sim_seconds_to_target"
# Arguments that give a released recipe fresh seeds, and batches that do not depend on H.
THREE_SEEDS = "batch_order=replacement seed=10,11,12"
SIX_SEEDS = f"{THREE_SEEDS},13,14,15"

# Computes a value of a run, given all runs of its experiment.
Measure = Callable[[FinishedRun, Sequence[FinishedRun]], float]


def select(**settings: object) -> dict[str, str]:
    """Return settings as texts; two underscores in a key stand for a dot."""
    return {key.replace("__", "."): str(value) for key, value in settings.items()}


class Finding(NamedTuple):
    """A comparison of two settings at the end of their runs.

    Attributes:
        text: The finding in words.
        metric: Column of the metrics, unless the settings of a side name another `metric`.
        lower: Settings with the lower value.
        higher: Settings with the higher one.
        factor: The lower value is at most `factor` times the higher one.
        margin: In place of a factor, in a paired experiment: the lower value minus the higher one
            is at most `margin`.
        summary: Phrase for the index, if a claim rests on the finding. Its fields are `lower`,
            `higher` and `estimate` of the `Outcome`.
        is_testable: False if the runs cannot decide the finding, whatever their result.
    """

    text: str
    metric: str
    lower: dict[str, str]
    higher: dict[str, str]
    factor: float = 1.0
    margin: float | None = None
    summary: str = ""
    is_testable: bool = True

    @property
    def limit(self) -> float:
        """The largest ratio or difference with which the finding holds."""
        return self.factor if self.margin is None else self.margin


class Claim(NamedTuple):
    """A row of the index, which the page of its experiment repeats.

    Attributes:
        text: The claim in words.
        experiment: Name of the experiment that tests it.
        findings: Findings of that experiment, all of which must hold; none if nothing tests the
            claim. The index shows the first one that has the claim's verdict.
        caveat: The main limit of the test, in one short sentence.
    """

    text: str
    experiment: str
    findings: tuple[Finding, ...]
    caveat: str


class Experiment(NamedTuple):
    """Presentation of the runs of `fedlocal -m experiment=NAME`.

    Attributes:
        x: Axis of the figure, as of `fedlocal-report --x`.
        y: Its metric.
        columns: Metrics of the table.
        findings: Statements of the paper that are compared with the runs.
        also: Metric of a second figure.
        against: Costs among the columns, each the axis of a further figure of y.
        panel: Setting of the figure's panels; None for a single panel.
        kept: Further metrics that the results have.
        tuned: Setting of which each combination of the others gets its best value.
        tuned_by: Metric that chooses it.
        derive: Function that adds metrics to the results.
        ranks: Whether the page ranks the strategies for each value of x, by y.
        across: Two settings whose values have a column each in the table and a panel in the figure.
        arguments: Arguments of the command besides the name of the experiment.
        before: Arguments of a run that comes before it, besides those of the data.
        sweeps: Further settings of each sweep, where one command cannot have all.
        unmeasured: Columns of the table that have no best row, such as those from theory.
        compared: Settings whose values compete in the table, as with `fedlocal-report --compare`.
        page: Name of its page, which other experiments may share; empty for a page of its own name.
        measures: Further metrics, each with the function that computes it.
        caption: Line above the table, with a field for the number of seeds.
        draw: Function that draws the figure from the results, in place of the usual curves.
        tabulate: Function that formats the ends of the curves, in place of the usual table.
    """

    x: str
    y: str
    columns: tuple[str, ...]
    findings: tuple[Finding, ...] = ()
    also: str = ""
    against: tuple[str, ...] = ()
    panel: str | None = None
    kept: tuple[str, ...] = ()
    tuned: str = ""
    tuned_by: str = "validation_accuracy"
    derive: Callable[[pd.DataFrame], pd.DataFrame] | None = None
    ranks: bool = False
    across: tuple[str, ...] = ()
    arguments: str = ""
    before: str = ""
    sweeps: tuple[str, ...] = ("",)
    unmeasured: tuple[str, ...] = ()
    compared: tuple[str, ...] = ()
    page: str = ""
    measures: tuple[tuple[str, Measure], ...] = ()
    caption: str = "Means and deviations over {} seeds, at the end of the runs:"
    draw: Callable[[pd.DataFrame, Path], None] | None = None
    tabulate: Callable[[pd.DataFrame], str] | None = None
