"""The sites of a submitted run, which may have begun before sites were added or revoked."""

from contextlib import suppress
from pathlib import Path

from fedlocal.flower.deploy.folders import site_names
from fedlocal.flower.deploy.membership import ROSTERS
from fedlocal.flower.deploy.status import last_row
from fedlocal.flower.deploy.submissions import Submission
from fedlocal.flower.roster import ROSTER, load_roster
from fedlocal.flower.sites import Site, load_sites, named
from fedlocal.utils.reading import FileRefused


class SiteRevoked(ValueError):
    """A secure run has lost one of its sites."""


def sites_of(superlink: Path, folder: Path) -> list[str]:
    """Assign a run's partitions; a run that has begun keeps its sites."""
    has_begun = last_row(folder) or (folder / "checkpoint").exists()
    # The run itself reports a damaged file.
    with suppress(FileRefused):
        if has_begun and (sites := load_sites(folder)):
            return [site.name for site in sites]
    return site_names(superlink)


def roster_advice(superlink: Path, submission: Submission) -> str:
    """Say which earlier roster a secure run needs; "" if it needs none.

    The nodes enforce their rosters. This function only tells the operator in advance.

    Raises:
        SiteRevoked: The run cannot continue with any roster.
    """
    settings = dict(one.lstrip("+").split("=", 1) for one in submission.overrides if "=" in one)
    if settings.get("runtime.secure_aggregation", "").lower() != "true":
        return ""
    if (names := sites_of(superlink, Path(submission.folder))) == site_names(superlink):
        return ""
    run, revoked = f"the secure run {submission.folder}", []
    for file in sorted(superlink.glob(f"{ROSTERS}/*.json")):
        if [*(keys := load_roster(file).keys)] == names:
            present = load_roster(superlink / ROSTER).keys
            if not (revoked := [name for name in names if present.get(name) != keys[name]]):
                return f"{run} continues only while {named(map(Site, names))} have pinned {file}"
    if revoked:
        raise SiteRevoked(
            f"{run} cannot continue after the revocation of {named(map(Site, revoked))}; start a"
            " new run in another folder"
        )
    return ""
