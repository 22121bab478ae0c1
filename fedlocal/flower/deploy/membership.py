"""Add sites that have made their own keys to a deployment, and remove sites from it.

At a site                       In the SuperLink's folder
  node.key node.toml              nodes/NAME.pub     keys of the admitted sites
  request.json      -- admit -->  revoked/ID.pub     keys that are never accepted again
  roster.json ca.crt  <-- pin --  roster.json
                                  rosters/ID.json    every roster so far, for unfinished secure runs
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedlocal.flower.deploy import certificates, folders
from fedlocal.flower.deploy.certificates import generate_node_key_pair
from fedlocal.flower.deploy.machine_settings import (
    NODE_SETTINGS,
    REQUEST,
    format_address,
    load_port,
    require_file,
    split_address,
)
from fedlocal.flower.deploy.submissions import load_submissions
from fedlocal.flower.protocol.roster import (
    NODE_KEY,
    ROSTER,
    Roster,
    check_site_names,
    compute_fingerprint,
    format_public_key,
    load_private_key,
    load_roster,
    parse_public_key,
    save_roster,
)
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically

REVOKED = "revoked"
ROSTERS = "rosters"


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

    Args:
        superlink_folder: The SuperLink's folder.
        request_files: The sites' request.json files, each with a site's name and public key.

    Raises:
        ValueError: A request is invalid, its name or key is taken, or a run is active.
    """
    keys = _read_site_keys(superlink_folder)
    revoked = read_revoked_keys(superlink_folder)
    for path in request_files:
        name, key = _read_join_request(path)
        if certificates.ssh_to_pem(key.encode()) in revoked:
            raise ValueError(f"{path}: this key was revoked; the site must make a new request")
        if keys.setdefault(name, key) != key:
            raise ValueError(f"{path}: site {name} has another key; revoke that site first")
    if not keys:
        raise ValueError("there is no site yet; give the files of `fedlocal-deploy request`")
    return _replace_sites(superlink_folder, keys)


def revoke_sites(superlink_folder: Path, names: Sequence[str]) -> Roster:
    """Remove the named sites from a deployment, and block their keys permanently.

    `superlink_folder` is the SuperLink's folder. The result lists the remaining sites and their
    keys.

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
    return [
        certificates.ssh_to_pem(key.read_bytes())
        for key in superlink_folder.glob(f"{REVOKED}/*.pub")
    ]


def install_trusted_roster(site_folder: Path, roster_file: Path) -> Roster:
    """Validate a roster file, and store it in a site's folder as the roster that the site trusts.

    The roster lists the names and public keys of a deployment's sites. Its CA certificate is
    installed in the folder too. The stored roster is returned.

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

    Args:
        superlink_folder: The SuperLink's folder.
        keys: The public key of every site that the deployment is to have, by site name.

    Raises:
        ValueError: The sites would change while a run is active.
    """
    old_keys = _read_site_keys(superlink_folder)
    if keys != old_keys and (
        runs := [one for one in load_submissions(superlink_folder) if one.is_active]
    ):
        raise ValueError(
            f"sites can change only between runs, and {runs[0].folder} is {runs[0].state}; wait"
            " for it, or use `fedlocal-deploy stop`"
        )
    host = certificates.list_hosts(
        folders.load_certificate(superlink_folder / folders.SERVER_CERT)
    )[0]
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
