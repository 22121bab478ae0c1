"""The noise that a site reports in the outline of its handshake, and that requests expect of it."""

import json
from math import inf
from typing import Any, NamedTuple

from flwr.app import ConfigRecord, RecordDict

from fedlocal.rounds.privacy.sites import SiteNoise

NOISE, BUDGET = "noise", "budget"


class BudgetLeft(NamedTuple):
    """The steps that a budget allows at the run's noise, and the noise at which all steps fit."""

    steps: float = inf
    least_noise: float = 0.0


def add_noise_report(outline: str, site: SiteNoise, left: BudgetLeft) -> str:
    """Return an outline with the site's noise, and with what its budget allows."""
    return json.dumps(json.loads(outline or "{}") | {NOISE: site, BUDGET: left})


def read_noise_report(outline: str) -> tuple[SiteNoise | None, BudgetLeft]:
    """Return the values of `add_noise_report`; the noise is None in an outline without them.

    Raises:
        TypeError, ValueError: A value is invalid.
    """
    report = json.loads(outline or "{}")
    site = SiteNoise(*map(float, report[NOISE])) if NOISE in report else None
    if site is not None and not (0 <= site.noise < inf and 0 < site.rate <= 1):
        raise ValueError(f"noise {site.noise} at sampling rate {site.rate} is invalid")
    return site, BudgetLeft(*map(float, report.get(BUDGET, ())))


def write_expected_noise(content: RecordDict, site: SiteNoise) -> None:
    """Add to a request the noise for which the server accounts."""
    content[NOISE] = ConfigRecord(site._asdict())


def read_expected_noise(content: RecordDict) -> SiteNoise:
    """Return the noise of `write_expected_noise`; raise KeyError if the request has none."""
    record: Any = content.config_records[NOISE]
    return SiteNoise(record["noise"], record["rate"])
