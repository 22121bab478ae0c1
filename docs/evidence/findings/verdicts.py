"""Judge findings by paired confidence intervals, or by means if the seeds were not stored."""

from collections.abc import Sequence
from math import isnan, nan
from typing import NamedTuple

import numpy as np
import pandas as pd
from experiment import Finding
from seed_values import parse_seeds

from fedlocal.report.analysis.uncertainty import MetricSample, compare_paired
from fedlocal.report.runs import Repeat

YES = "yes"
NO = "**no**"
UNDECIDED = "undecided"
NOT_TESTABLE = "not testable here"


class Outcome(NamedTuple):
    """The verdict on a finding, with the numbers behind it.

    Attributes:
        lower: Mean of the side that should be lower.
        higher: Mean of the other side.
        estimate: Their paired ratio or difference; NaN if it is unknown.
        interval: Text of the estimate with its 95 % interval; "" if the seeds were not stored.
        verdict: `YES`, `NO`, `UNDECIDED` or `NOT_TESTABLE`.
    """

    lower: float
    higher: float
    estimate: float
    interval: str
    verdict: str


def judge_finding(finding: Finding, lower: pd.Series, higher: pd.Series) -> Outcome:
    """Return the outcome of a finding, given the rows of its two sides."""
    means = lower["mean"], higher["mean"]
    if "values" not in lower:
        holds = lower["mean"] <= finding.factor * higher["mean"]
        verdict = YES if holds else NO
        return Outcome(*means, nan, "", verdict if finding.is_testable else NOT_TESTABLE)
    sides = parse_seeds(lower["values"]), parse_seeds(higher["values"])
    if finding.margin is None:
        estimate, low, high = np.exp(compute_interval(*map(np.log, sides)))
    else:
        estimate, low, high = compute_interval(*sides)
    bounds = f"{format_value(low)} to {format_value(high)}"
    # Unlike an accuracy or the rounds to a target, the bytes of whole runs do not tie by chance.
    if finding.metric == "megabytes" and all(side.nunique(dropna=False) == 1 for side in sides):
        low = high = estimate
        bounds = "exact"
    if not finding.is_testable:
        verdict = NOT_TESTABLE
    elif high <= finding.limit:
        verdict = YES
    elif low > finding.limit:
        verdict = NO
    else:
        verdict = UNDECIDED
    interval = f"{format_value(estimate)} ({bounds})"
    return Outcome(*means, estimate, interval, verdict)


def compute_interval(first: pd.Series, second: pd.Series) -> tuple[float, float, float]:
    """Return the mean difference of two values by seed, and the ends of its 95 % t interval."""
    samples = [
        MetricSample(side.mean(), values={Repeat(seed, -1): value for seed, value in side.items()})
        for side in (first, second)
    ]
    paired = compare_paired(*samples)
    return paired.difference, paired.low, paired.high


def combine_verdicts(outcomes: Sequence[Outcome]) -> str:
    """Return the verdict on a claim that needs all of these findings."""
    verdicts = {outcome.verdict for outcome in outcomes}
    worst_first = (NO, NOT_TESTABLE, UNDECIDED, YES)
    return next((verdict for verdict in worst_first if verdict in verdicts), NOT_TESTABLE)


def describe_criterion(finding: Finding) -> str:
    """Return what the whole interval of a finding must satisfy."""
    return f"{finding.quantity} ≤ {format_value(finding.limit)}"


def format_value(value: float) -> str:
    """Return a value with three significant digits, or a dash for a missed target."""
    return "-" if isnan(value) else f"{float(f'{value:.3g}'):,.12g}"
