"""Table note on the fraction of the updates that each site sent in an asynchronous run."""

from fedlocal.report.analysis.measured_seconds import has_measured_seconds
from fedlocal.report.runs import FinishedRun


def list_site_update_share_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note for each asynchronous run with the percentage of updates from each site.

    It applies to runs with real arrival times, in which faster sites have more weight.
    """
    return [
        f"shares of the updates in run {run.label}: {', '.join(shares)}"
        for run in runs
        if has_measured_seconds(run) and (shares := _describe_site_update_shares(run))
    ]


def _describe_site_update_shares(run: FinishedRun) -> list[str]:
    """Return a text like "site A sent 40%" for each site with a recorded share of the updates."""
    sites = [site for site in run.summary.get("sites", ()) if "update_share" in site]
    return [f"site {site['name']} sent {100 * site['update_share']:.3g}%" for site in sites]
