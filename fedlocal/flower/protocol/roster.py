"""The roster, which lists the names and public keys of a deployment's sites."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically

# With two sites, each could subtract its own update from a masked sum.
MIN_MASKED_SITES = 3
# Files in a site's folder.
ROSTER = "roster.json"
NODE_KEY = "node.key"


@dataclass(frozen=True)
class Roster:
    """The sites of a deployment, and how they reach its SuperLink.

    Attributes:
        keys: Public key of each site in OpenSSH format, by name, in the order of the partitions.
        superlink: Address of the SuperLink, HOST:PORT.
        authority: The deployment's root certificate in PEM format.
    """

    keys: Mapping[str, str]
    superlink: str = ""
    authority: str = ""

    def __post_init__(self) -> None:
        """Raise ValueError if a name or a key is invalid or occurs twice."""
        check_site_names([*self.keys])
        owners: dict[str, str] = {}
        for name, key in self.keys.items():
            if (owner := owners.setdefault(format_public_key(parse_public_key(key)), name)) != name:
                raise ValueError(f"the sites {owner} and {name} have the same key")

    @property
    def fingerprint(self) -> str:
        """Digest of the names, the keys, their order and the root certificate."""
        return compute_fingerprint(json.dumps([self.authority, *self.keys.items()]))

    def find_site_name(self, key: ec.EllipticCurvePrivateKey) -> str:
        """Return the name of the site with this key; raise ValueError if there is none."""
        for name, text in self.keys.items():
            if parse_public_key(text) == key.public_key():
                return name
        raise ValueError(
            f"the roster of the sites {', '.join(self.keys)} does not have this site's key; a"
            " site can pin only a roster from after the coordinator has admitted it"
        )


def compute_fingerprint(text: str) -> str:
    """Return the first 160 bits of a text's SHA-256 digest, in groups of four hex digits.

    Operators read these fingerprints aloud to compare keys and lists of sites.
    """
    return sha256(text.encode()).digest()[:20].hex("-", 2)


def check_site_names(names: Sequence[str]) -> None:
    """Raise ValueError unless the sites' names are distinct and can name files."""
    seen: dict[str, str] = {}
    for name in names:
        if not re.fullmatch(r"\w[\w.-]{0,49}", name):
            raise ValueError(
                f"a site's name has up to 50 letters, digits and the characters _ . -, got"
                f" {name!r}; separate the names by spaces"
            )
        if name.casefold() in seen:
            raise ValueError(f"two sites have the name {seen[name.casefold()]}")
        seen[name.casefold()] = name


def parse_public_key(text: str) -> ec.EllipticCurvePublicKey:
    """Parse an ECDSA P-384 public key in OpenSSH format; raise ValueError for any other text."""
    try:
        key = serialization.load_ssh_public_key(text.encode())
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not (isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP384R1)):
        raise ValueError(f"{text[:40]!r} is not a public key of the type ecdsa-sha2-nistp384")
    return key


def format_public_key(key: ec.EllipticCurvePublicKey) -> str:
    """Return a public key in OpenSSH format."""
    encoded = key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    return encoded.decode()


def load_private_key(folder: Path) -> ec.EllipticCurvePrivateKey:
    """Read the private key node.key in a site's folder; raise FileRefused if it is damaged."""
    with wrap_parse_errors(folder / NODE_KEY, "a site's private key"):
        key = serialization.load_ssh_private_key((folder / NODE_KEY).read_bytes(), None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("it is not an ECDSA key")
        return key


def save_roster(roster: Roster, path: Path) -> None:
    """Write a deployment's list of sites and public keys as a world-readable JSON file."""
    content = {
        "format": FORMAT,
        "sites": [{"name": name, "key": key} for name, key in roster.keys.items()],
        "superlink": roster.superlink,
        "authority": roster.authority,
    }
    write_atomically(path, json.dumps(content, indent=1) + "\n", 0o644)


def load_roster(path: Path) -> Roster:
    """Read a deployment's list of sites and public keys from a JSON file.

    Raises:
        FileRefused: The file is damaged, or has the format of a newer fedlocal version.
    """
    with wrap_parse_errors(
        path, "a roster", "copy the file that `fedlocal-deploy admit` has written"
    ):
        content = read_stored("roster", path)
        if "sites" not in content:
            raise ValueError("it lists no sites")
        check_site_names([site["name"] for site in content["sites"]])
        keys = {site["name"]: site["key"] for site in content["sites"]}
        return Roster(keys, str(content["superlink"]), str(content["authority"]))


def generate_node_key_pair() -> tuple[bytes, bytes]:
    """Return a new private key and its public key, in the OpenSSH format that Flower reads."""
    key = ec.generate_private_key(ec.SECP384R1())
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )
    return private, derive_public_key(private)


def derive_public_key(private_key: bytes) -> bytes:
    """Return the OpenSSH public key that belongs to a node's private key.

    Raises:
        ValueError: Not an OpenSSH private key on a NIST curve, or one with a pass phrase.
    """
    try:
        key = serialization.load_ssh_private_key(private_key, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ValueError(f"not an OpenSSH private key without pass phrase ({error})") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("not a key on a NIST elliptic curve; ssh-keygen -t ecdsa makes one")
    return key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
