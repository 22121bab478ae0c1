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


def add_dp_settings_to_summary(
    summary_json: str, site_noise: SiteNoise, remaining_budget: RemainingBudget | None
) -> str:
    """Return a site's JSON data summary with its DP-SGD settings and remaining budget added.

    Args:
        summary_json: Describes the site's data to the server when it joins; may be "".
        site_noise: The site's noise multiplier and sampling rate.
        remaining_budget: The site's unspent privacy budget; None if it has set no budget.
    """
    return json.dumps(
        json.loads(summary_json or "{}") | {NOISE: site_noise, BUDGET: remaining_budget}
    )


def read_dp_settings_from_summary(
    summary_json: str,
) -> tuple[SiteNoise | None, RemainingBudget | None]:
    """Read the DP-SGD settings and budget from the JSON data summary that a joining site sends.

    Returns:
        The site's noise multiplier with its sampling rate, and its unspent privacy budget. Each of
        the two is None if the site did not report it.

    Raises:
        TypeError, ValueError: A value is invalid.
    """
    report = json.loads(summary_json or "{}")
    site_noise = SiteNoise(*map(float, report[NOISE])) if NOISE in report else None
    if site_noise is not None and not (0 <= site_noise.noise < inf and 0 < site_noise.rate <= 1):
        raise ValueError(f"noise {site_noise.noise} at sampling rate {site_noise.rate} is invalid")
    remaining_budget = RemainingBudget(*report[BUDGET]) if report.get(BUDGET) else None
    if remaining_budget is not None and not (
        remaining_budget.order in RENYI_ORDERS and abs(remaining_budget.divergence) < 1e300
    ):
        raise ValueError(f"the budget {remaining_budget} is invalid")
    return site_noise, remaining_budget


def add_expected_dp_settings(content: RecordDict, site_noise: SiteNoise) -> None:
    """Add to a request the DP-SGD noise multiplier and sampling rate that the site should use.

    The server's privacy accounting assumes these values.
    """
    content[NOISE] = ConfigRecord(site_noise._asdict())


def read_expected_dp_settings(content: RecordDict) -> SiteNoise:
    """Return the DP-SGD noise multiplier and sampling rate that the server expects of this site.

    Raises:
        KeyError: The request does not contain these values.
    """
    record: Any = content.config_records[NOISE]
    return SiteNoise(record["noise"], record["rate"])
