"""Add sites to a deployment and remove them: `fedlocal-deploy request`, `admit`, `revoke`, `pin`.

At a site                       In the SuperLink's folder
  node.key node.toml              nodes/NAME.pub     keys of the admitted sites
  request.json      -- admit -->  revoked/ID.pub     keys that are never accepted again
  roster.json ca.crt  <-- pin --  roster.json
                                  rosters/ID.json    every roster so far, for unfinished secure runs

The roster lists the names and public keys of a deployment's sites. A submitted run keeps the sites
with which it began, even if sites were added or revoked since.
"""

import json
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from fedlocal.flower.deploy import certificates, folders
from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.folders import list_site_names
from fedlocal.flower.deploy.machine_settings import (
    NODE_SETTINGS,
    REQUEST,
    format_address,
    load_port,
    require_file,
    split_address,
)
from fedlocal.flower.deploy.status import read_latest_metrics
from fedlocal.flower.deploy.submissions import SUBMITTED, Submission, load_submissions
from fedlocal.flower.host.software import CONSTRAINTS
from fedlocal.flower.protocol.roster import (
    MIN_MASKED_SITES,
    NODE_KEY,
    ROSTER,
    Roster,
    check_site_names,
    compute_fingerprint,
    format_public_key,
    generate_node_key_pair,
    load_private_key,
    load_roster,
    parse_public_key,
    save_roster,
)
from fedlocal.flower.protocol.sites import Site, format_site_names, load_sites
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.reading import FileRefused, read_text, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.text import escape_control_characters

REVOKED = "revoked"
ROSTERS = "rosters"


def run_join_request_command(options: Namespace) -> int:
    """Run `fedlocal-deploy request`: create a site's folder, key and request to join."""
    folder: Path = options.folder
    name = options.name or folder.resolve().name
    key = create_site_with_join_request(folder, name)
    print(f"site {name} has the key {compute_fingerprint(key)}")
    _print_escaped(f"send {folder / REQUEST} to the coordinator; the private key stays here")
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
    """Run `fedlocal-deploy pin`: store a site's trusted roster; without a file, print it."""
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
    _print_escaped(f"send {superlink_folder / ROSTER} to every site, for `fedlocal-deploy pin`")
    if (superlink_folder / CONSTRAINTS).exists():
        _print_escaped(f"each site also copies {superlink_folder / CONSTRAINTS} into its folder")
    if is_folder_locked(superlink_folder / SUBMITTED):
        # This imports Flower, which the commands of a site need not wait for.
        from fedlocal.flower.deploy.control_api import ControlApi

        admitted = [ssh_to_pem(key.encode()) for key in roster.keys.values()]
        try:
            ControlApi(superlink_folder).update_nodes(admitted, read_revoked_keys(superlink_folder))
        except ConnectionError as error:
            raise ConnectionError(f"{error}; restart it, so that it applies the roster") from error
    else:
        _print_escaped(
            f"no SuperLink is running with {superlink_folder}; it applies the roster at its start"
        )
    for submission in load_submissions(superlink_folder):
        if submission.state == "finished":
            continue
        try:
            if advice := describe_roster_needed_to_resume(superlink_folder, submission):
                _print_escaped(advice)
        except SiteRevoked as error:
            _print_escaped(str(error))
    return 0


def _print_escaped(line: str) -> None:
    print(escape_control_characters(line))


def _print_roster_fingerprints(roster: Roster) -> None:
    """Print the fingerprints of each site's key and of the whole list, for sites to compare."""
    for name, key in roster.keys.items():
        print(f"site {name} has the key {compute_fingerprint(key)}")
    print(f"fingerprint of the roster: {roster.fingerprint}")
    if len(roster.keys) < MIN_MASKED_SITES:
        print(f"secure aggregation needs at least {MIN_MASKED_SITES} sites")


def create_site_with_join_request(folder: Path, name: str) -> str:
    """Create a site's folder with a new private key and a request to join a deployment.

    Returns:
        The site's public key in OpenSSH format, which the request file also contains.

    Raises:
        FileExistsError: The folder already belongs to a site.
        ValueError: The name is invalid.
    """
    check_site_names([name])
    for file in (folder / one for one in (NODE_KEY, NODE_SETTINGS, REQUEST, ROSTER)):
        if file.exists():
            raise FileExistsError(
                f"{file} exists, and nothing is overwritten; give a new folder. To replace a key,"
                f" also give --name, and then copy {NODE_SETTINGS} with the site's rules there"
            )
    private, public = generate_node_key_pair()
    if folder.is_dir():
        # The folder may hold a project whose other files belong in git.
        with (folder / folders.GITIGNORE).open("a", encoding="utf-8", newline="") as ignored:
            ignored.write(f"\n/{NODE_KEY}\n")
    else:
        folders.create_private_folder(folder)
    write_atomically(folder / NODE_KEY, private, 0o600)
    write_atomically(folder / NODE_SETTINGS, folders.format_node_sections({}), 0o644)
    request = {"format": FORMAT, "name": name, "key": public.decode().strip()}
    write_atomically(folder / REQUEST, json.dumps(request, indent=1) + "\n", 0o644)
    return request["key"]


def admit_sites(superlink_folder: Path, request_files: Sequence[Path]) -> Roster:
    """Add sites to a deployment, and return its new roster (the list of sites and their keys).

    `request_files` are the sites' request.json files, each with a site's name and public key.

    Raises:
        ValueError: A request is invalid, its name or key is taken, or a run is active.
    """
    keys = _read_site_keys(superlink_folder)
    revoked = read_revoked_keys(superlink_folder)
    for path in request_files:
        name, key = _read_join_request(path)
        if ssh_to_pem(key.encode()) in revoked:
            raise ValueError(f"{path}: this key was revoked; the site must make a new request")
        if keys.setdefault(name, key) != key:
            raise ValueError(f"{path}: site {name} has another key; revoke that site first")
    if not keys:
        raise ValueError("there is no site yet; give the files of `fedlocal-deploy request`")
    return _replace_sites(superlink_folder, keys)


def revoke_sites(superlink_folder: Path, names: Sequence[str]) -> Roster:
    """Remove the named sites from a deployment, and block their keys permanently.

    Raises:
        ValueError: There is no such site, or a run is active.
    """
    keys = _read_site_keys(superlink_folder)
    if unknown := [name for name in names if name not in keys]:
        raise ValueError(f"there is no site {unknown[0]}; the sites are {', '.join(keys)}")
    return _replace_sites(
        superlink_folder, {name: key for name, key in keys.items() if name not in names}
    )


def read_revoked_keys(superlink_folder: Path) -> list[bytes]:
    """Read the public keys of all removed sites from a SuperLink's folder, in PEM format."""
    return [ssh_to_pem(key.read_bytes()) for key in superlink_folder.glob(f"{REVOKED}/*.pub")]


def install_trusted_roster(site_folder: Path, roster_file: Path) -> Roster:
    """Validate a roster file, and store it in a site's folder as the roster that the site trusts.

    Its CA certificate is installed in the folder too. The stored roster is returned.

    Raises:
        ValueError: The roster is invalid, or lacks the site's key or has it under another name.
    """
    if not (site_folder / NODE_KEY).is_file():
        raise ValueError(
            f"{site_folder} is not a site's folder; `fedlocal-deploy request` makes one"
        )
    roster = load_roster(roster_file)
    name = roster.find_site_name(load_private_key(site_folder))
    if (site_folder / REQUEST).exists() and name != (
        requested := _read_join_request(site_folder / REQUEST)[0]
    ):
        raise ValueError(
            f"{roster_file} has this site's key under the name {name}, and not {requested}"
        )
    with wrap_parse_errors(roster_file, "a roster"):
        split_address(roster.superlink)
        certificates.x509.load_pem_x509_certificate(roster.authority.encode())
    write_atomically(site_folder / folders.CA_CERT, roster.authority, 0o644)
    save_roster(roster, site_folder / ROSTER)
    return roster


def _read_join_request(path: Path) -> tuple[str, str]:
    """Return (site name, public key) from a site's request to join the deployment."""
    with wrap_parse_errors(
        path, "a site's request", "`fedlocal-deploy request` writes such a file"
    ):
        request = read_stored("request", path)
        if not {"name", "key"} <= {*request}:
            raise ValueError("it lacks a name or a key")
        check_site_names([request["name"]])
        return request["name"], format_public_key(parse_public_key(request["key"]))


def _read_site_keys(superlink_folder: Path) -> dict[str, str]:
    """Read the public key of each admitted site from a SuperLink's folder, by site name.

    The keys come from roster.json. If that is missing, as it is after `fedlocal-deploy init`, they
    come from the sites' .pub files.
    """
    if (superlink_folder / ROSTER).exists():
        return dict(load_roster(superlink_folder / ROSTER).keys)
    files = (
        superlink_folder / folders.NODES / f"{name}.pub"
        for name in folders.list_site_names(superlink_folder)
    )
    return {
        file.stem: format_public_key(parse_public_key(read_text(require_file(file))))
        for file in files
    }


def _replace_sites(superlink_folder: Path, keys: Mapping[str, str]) -> Roster:
    """Replace the deployment's sites, and save and return the new list of sites (the roster).

    The keys of removed sites are revoked. The call is safe to repeat after an interruption.

    Raises:
        ValueError: The sites would change while a run is active.
    """
    old_keys = _read_site_keys(superlink_folder)
    if keys != old_keys:
        for run in load_submissions(superlink_folder):
            if run.is_active:
                raise ValueError(
                    f"sites can change only between runs, and {run.folder} is {run.state}; wait"
                    " for it, or use `fedlocal-deploy stop`"
                )
    certificate = folders.load_certificate(superlink_folder / folders.SERVER_CERT)
    host = certificates.list_hosts(certificate)[0]
    superlink_address = format_address(host, load_port(superlink_folder))
    authority = read_text(superlink_folder / folders.CA_CERT)
    roster = Roster(keys, superlink_address, authority)
    # After an interruption, `_read_site_keys` must still find the keys that are removed below.
    save_roster(Roster(old_keys, superlink_address, authority), superlink_folder / ROSTER)
    for name in old_keys.keys() - keys.keys():
        (superlink_folder / REVOKED).mkdir(exist_ok=True)
        write_atomically(
            superlink_folder / REVOKED / f"{compute_fingerprint(old_keys[name])}.pub",
            old_keys[name],
        )
        (superlink_folder / folders.NODES / f"{name}.pub").unlink(missing_ok=True)
    (superlink_folder / folders.NODES).mkdir(exist_ok=True)
    for name, key in keys.items():
        write_atomically(superlink_folder / folders.NODES / f"{name}.pub", key + "\n", 0o644)
    (superlink_folder / ROSTERS).mkdir(exist_ok=True)
    save_roster(roster, superlink_folder / ROSTERS / f"{roster.fingerprint}.json")
    save_roster(roster, superlink_folder / ROSTER)
    return roster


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
    current = load_roster(superlink_folder / ROSTER).keys
    rosters = [keys for _, keys in _read_rosters(superlink_folder) if [*keys] == names]
    candidates = ([name for name in names if current.get(name) == keys[name]] for keys in rosters)
    return max(candidates, key=len, default=names)


def describe_roster_needed_to_resume(superlink_folder: Path, submission: Submission) -> str:
    """Return a message that says which roster file the sites need to resume a submitted run.

    A run with secure aggregation needs a roster of exactly its own sites, even after sites were
    added or revoked. The nodes enforce this; the message only informs the operator in advance.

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


def _find_roster(superlink_folder: Path, names: list[str]) -> Path | None:
    """Find an archived roster with exactly these names, in this order, whose keys are current."""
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
