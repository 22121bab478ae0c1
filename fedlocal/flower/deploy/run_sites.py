"""The sites of a submitted run, which may have begun before sites were added or revoked."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from fedlocal.flower.deploy.folders import list_site_names
from fedlocal.flower.deploy.membership import ROSTERS
from fedlocal.flower.deploy.status import read_latest_metrics
from fedlocal.flower.deploy.submissions import Submission
from fedlocal.flower.protocol.roster import MIN_MASKED_SITES, ROSTER, load_roster
from fedlocal.flower.protocol.sites import Site, format_site_names, load_sites
from fedlocal.utils.files.reading import FileRefused


class SiteRevoked(ValueError):
    """A run with secure aggregation cannot continue, because a site was revoked."""


def list_original_sites(superlink_folder: Path, run_folder: Path) -> list[str]:
    """Return the names of the sites with which the run in `run_folder` began, in partition order.

    If the run has not begun, or its list of sites is missing or damaged, return the current sites
    from the SuperLink's folder.
    """
    has_begun = read_latest_metrics(run_folder) or (run_folder / "checkpoint").exists()
    # The run itself reports a damaged file.
    with suppress(FileRefused):
        if has_begun and (sites := load_sites(run_folder)):
            return [site.name for site in sites]
    return list_site_names(superlink_folder)


def list_run_sites(superlink_folder: Path, submission: Submission) -> list[str]:
    """Return the names of the sites with which to start or resume a submitted run.

    A run keeps the sites that it began with. A run with secure aggregation drops those whose keys
    have since been revoked or replaced.
    """
    names = list_original_sites(superlink_folder, Path(submission.folder))
    if not _has_secure_aggregation(submission) or not (superlink_folder / ROSTER).exists():
        return names
    return _list_sites_with_current_keys(superlink_folder, names)


def describe_roster_needed_to_resume(superlink_folder: Path, submission: Submission) -> str:
    """Return a message that says which roster file the sites need to resume a submitted run.

    The roster lists the names and public keys of a deployment's sites. A run with secure
    aggregation needs a roster of exactly its own sites, even after sites were added or revoked. The
    nodes enforce this; the message only informs the operator in advance.

    Returns:
        The message; "" without secure aggregation, if the sites are unchanged, or if there is no
        roster file to recommend.

    Raises:
        SiteRevoked: The run cannot continue with any roster.
    """
    names = list_original_sites(superlink_folder, Path(submission.folder))
    if not _has_secure_aggregation(submission) or names == list_site_names(superlink_folder):
        return ""
    run = f"the secure run {submission.folder}"
    remaining = list_run_sites(superlink_folder, submission)
    revoked = [Site(x) for x in names if x not in remaining]
    file = _find_roster(superlink_folder, remaining)
    if revoked and (len(remaining) < MIN_MASKED_SITES or file is None):
        raise SiteRevoked(
            f"{run} cannot continue after the revocation of {format_site_names(revoked)}: it"
            f" needs a roster of just its other sites, at least {MIN_MASKED_SITES}. A new run needs"
            " another seed, or its first sum would reveal the update of a revoked site"
        )
    if revoked and remaining == list_site_names(superlink_folder):
        file = superlink_folder / ROSTER
    pinned = f"{format_site_names(map(Site, remaining))} have pinned {file}"
    if revoked:
        return f"{run} can resume without {format_site_names(revoked)}, provided that {pinned}"
    return "" if file is None else f"{run} continues only while {pinned}"


def _has_secure_aggregation(submission: Submission) -> bool:
    """Return whether a submitted run's overrides set `runtime.secure_aggregation=true`."""
    settings = dict(one.lstrip("+").split("=", 1) for one in submission.overrides if "=" in one)
    return settings.get("runtime.secure_aggregation", "").lower() == "true"


def _list_sites_with_current_keys(superlink_folder: Path, names: list[str]) -> list[str]:
    """Return those of a run's sites whose keys have been neither revoked nor replaced."""
    current = load_roster(superlink_folder / ROSTER).keys
    rosters = [keys for _, keys in _read_rosters(superlink_folder) if [*keys] == names]
    candidates = ([name for name in names if current.get(name) == keys[name]] for keys in rosters)
    return max(candidates, key=len, default=names)


def _find_roster(superlink_folder: Path, names: list[str]) -> Path | None:
    """Find an archived list of sites (roster) that has exactly these names, in this order.

    Return its file in the SuperLink's folder, or None if there is no such roster whose keys are all
    still current.
    """
    for file, keys in _read_rosters(superlink_folder):
        if [*keys] == names and keys.items() <= load_roster(superlink_folder / ROSTER).keys.items():
            return file
    return None


def _read_rosters(superlink_folder: Path) -> list[tuple[Path, Mapping[str, str]]]:
    """Return (file, public keys by site name) for each past or present list of admitted sites."""
    return [
        (file, load_roster(file).keys)
        for file in sorted(superlink_folder.glob(f"{ROSTERS}/*.json"))
    ]
