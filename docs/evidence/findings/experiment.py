"""Types that describe an experiment: its figures, its metrics and what the paper states."""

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
    def quantity(self) -> str:
        """The name of the comparison between the two sides."""
        return "ratio" if self.margin is None else "difference"

    @property
    def limit(self) -> float:
        """The largest ratio or difference with which the finding holds."""
        return self.factor if self.margin is None else self.margin


class Claim(NamedTuple):
    """A row of the index.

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
        metrics: Metrics of the runs that the results store.
        findings: Statements of the paper that are compared with the runs.
        also: Metric of a second figure.
        against: Costs among the metrics, each the axis of a further figure of y.
        panel: Setting of the figure's panels; None for a single panel.
        tuned: Setting of which each combination of the others gets its best value.
        tuned_by: Metric that chooses it.
        derive: Function that adds metrics to the results.
        ranks: Whether the figure ranks the strategies for each value of x, by y.
        across: Two settings whose values have a panel each in the figure.
        arguments: Arguments of the command besides the name of the experiment.
        before: Arguments of a run that comes before it, besides those of the data.
        sweeps: Further settings of each sweep, where one command cannot have all.
        page: Name of its page, which other experiments may share; empty for a page of its own name.
        measures: Further metrics, each with the function that computes it.
        draw: Function that draws the figure from the results, in place of the usual curves.
        tabulate: Function that formats the ends of the curves, if the page needs a table of them.
    """

    x: str
    y: str
    metrics: tuple[str, ...]
    findings: tuple[Finding, ...] = ()
    also: str = ""
    against: tuple[str, ...] = ()
    panel: str | None = None
    tuned: str = ""
    tuned_by: str = "validation_accuracy"
    derive: Callable[[pd.DataFrame], pd.DataFrame] | None = None
    ranks: bool = False
    across: tuple[str, ...] = ()
    arguments: str = ""
    before: str = ""
    sweeps: tuple[str, ...] = ("",)
    page: str = ""
    measures: tuple[tuple[str, Measure], ...] = ()
    draw: Callable[[pd.DataFrame, Path], None] | None = None
    tabulate: Callable[[pd.DataFrame], str] | None = None
