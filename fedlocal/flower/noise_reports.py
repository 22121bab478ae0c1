"""Encode the DP-SGD noise that a site reports at the handshake, and that the server expects."""

import json
from math import inf
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.limits.budget import RENYI_ORDERS, RemainingBudget
from fedlocal.rounds.privacy.sites import SiteNoise

NOISE = "noise"
BUDGET = "budget_left"
# Largest factor by which a site's noise is raised, so that a run fits its budget.
MAX_NOISE_FACTOR = 2


def add_noise_report(
    outline: str, site_noise: SiteNoise, remaining_budget: RemainingBudget | None
) -> str:
    """Add a site's DP-SGD noise and remaining privacy budget to its handshake's JSON `outline`."""
    return json.dumps(json.loads(outline or "{}") | {NOISE: site_noise, BUDGET: remaining_budget})


def read_noise_report(outline: str) -> tuple[SiteNoise | None, RemainingBudget | None]:
    """Return a site's DP-SGD noise and remaining budget from its JSON `outline`; None if absent.

    Raises:
        TypeError, ValueError: A value is invalid.
    """
    report = json.loads(outline or "{}")
    site_noise = SiteNoise(*map(float, report[NOISE])) if NOISE in report else None
    if site_noise is not None and not (0 <= site_noise.noise < inf and 0 < site_noise.rate <= 1):
        raise ValueError(f"noise {site_noise.noise} at sampling rate {site_noise.rate} is invalid")
    remaining_budget = RemainingBudget(*report[BUDGET]) if report.get(BUDGET) else None
    if remaining_budget is not None and not (
        remaining_budget.order in RENYI_ORDERS and abs(remaining_budget.divergence) < 1e300
    ):
        raise ValueError(f"the budget {remaining_budget} is invalid")
    return site_noise, remaining_budget


def add_expected_noise(content: RecordDict, site_noise: SiteNoise) -> None:
    """Add to a request the noise multiplier and sampling rate that the server accounts for."""
    content[NOISE] = ConfigRecord(site_noise._asdict())


def read_expected_noise(content: RecordDict) -> SiteNoise:
    """Return the noise that the server accounts for; raise KeyError if the request has none."""
    record: Any = content.config_records[NOISE]
    return SiteNoise(record["noise"], record["rate"])
