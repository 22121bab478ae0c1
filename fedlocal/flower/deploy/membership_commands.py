"""`fedlocal-deploy request`, `admit`, `revoke` and `pin`."""

from argparse import Namespace
from contextlib import suppress
from pathlib import Path

from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.constraints import CONSTRAINTS
from fedlocal.flower.deploy.machine_settings import REQUEST
from fedlocal.flower.deploy.membership import (
    admit_sites,
    create_site_with_join_request,
    install_trusted_roster,
    read_revoked_keys,
    revoke_sites,
)
from fedlocal.flower.deploy.submissions import SUBMITTED, load_submissions
from fedlocal.flower.protocol.roster import (
    MIN_MASKED_SITES,
    ROSTER,
    Roster,
    compute_fingerprint,
    load_roster,
)
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.text import escape_control_characters


def run_join_request_command(options: Namespace) -> int:
    """Run `fedlocal-deploy request`: create a site's folder, key and request to join."""
    folder: Path = options.folder
    name = options.name or folder.resolve().name
    key = create_site_with_join_request(folder, name)
    print(f"site {name} has the key {compute_fingerprint(key)}")
    print(
        escape_control_characters(
            f"send {folder / REQUEST} to the coordinator; the private key stays here"
        )
    )
    return 0


def run_admit_command(options: Namespace) -> int:
    """Run `fedlocal-deploy admit`: add sites to the deployment, and print the new list of sites."""
    roster = admit_sites(options.superlink, options.requests)
    return _print_and_apply_roster(options.superlink, roster)


def run_revoke_command(options: Namespace) -> int:
    """Run `fedlocal-deploy revoke`: remove sites from the deployment, and list the others."""
    roster = revoke_sites(options.superlink, options.names)
    print(f"revoked: {', '.join(options.names)}")
    return _print_and_apply_roster(options.superlink, roster)


def run_pin_roster_command(options: Namespace) -> int:
    """Run `fedlocal-deploy pin`: store a roster file in a site's folder as its trusted roster.

    The roster lists the names and public keys of a deployment's sites. Without a file argument, the
    command prints the roster that the site has stored. The result is the exit code, 0.
    """
    if options.roster is None:
        _print_roster_fingerprints(load_roster(options.folder / ROSTER))
        return 0
    previous = None
    # Pinning also replaces a damaged roster.
    with suppress(OSError, ValueError):
        previous = load_roster(options.folder / ROSTER)
    roster = install_trusted_roster(options.folder, options.roster)
    _print_roster_fingerprints(roster)
    if previous is not None:
        for change, one, other in (("added", roster, previous), ("removed", previous, roster)):
            if names := [name for name, key in one.keys.items() if other.keys.get(name) != key]:
                print(f"keys {change} since the last pinned roster: {', '.join(names)}")
    print("compare the fingerprint with every other site on this roster, by phone")
    return 0


def _print_and_apply_roster(superlink_folder: Path, roster: Roster) -> int:
    """Print the deployment's new list of sites, and apply it to the SuperLink if that is running.

    The output also tells the operator which files to send to the sites, and how unfinished runs are
    affected. The result is the command's exit code, 0.
    """
    _print_roster_fingerprints(roster)
    print(
        escape_control_characters(
            f"send {superlink_folder / ROSTER} to every site, for `fedlocal-deploy pin`"
        )
    )
    if (superlink_folder / CONSTRAINTS).exists():
        print(
            escape_control_characters(
                f"each site also copies {superlink_folder / CONSTRAINTS} into its folder"
            )
        )
    if is_folder_locked(superlink_folder / SUBMITTED):
        from fedlocal.flower.deploy.control_api import ControlApi

        admitted = [ssh_to_pem(key.encode()) for key in roster.keys.values()]
        try:
            ControlApi(superlink_folder).update_nodes(admitted, read_revoked_keys(superlink_folder))
        except ConnectionError as error:
            raise ConnectionError(f"{error}; restart it, so that it applies the roster") from error
    else:
        print(
            escape_control_characters(
                f"no SuperLink is running with {superlink_folder}; it applies the roster at its"
                " start"
            )
        )
    _print_roster_advice_for_runs(superlink_folder)
    return 0


def _print_roster_advice_for_runs(superlink_folder: Path) -> None:
    """Print how a change of the sites affects each unfinished run with secure aggregation."""
    # This imports Flower, which the commands of a site need not wait for.
    from fedlocal.flower.deploy.run_sites import SiteRevoked, describe_roster_needed_to_resume

    for submission in load_submissions(superlink_folder):
        if submission.state == "finished":
            continue
        try:
            if advice := describe_roster_needed_to_resume(superlink_folder, submission):
                print(escape_control_characters(advice))
        except SiteRevoked as error:
            print(escape_control_characters(str(error)))


def _print_roster_fingerprints(roster: Roster) -> None:
    """Print the fingerprints of each site's key and of the whole list, for sites to compare."""
    for name, key in roster.keys.items():
        print(f"site {name} has the key {compute_fingerprint(key)}")
    print(f"fingerprint of the roster: {roster.fingerprint}")
    if len(roster.keys) < MIN_MASKED_SITES:
        print(f"secure aggregation needs at least {MIN_MASKED_SITES} sites")
