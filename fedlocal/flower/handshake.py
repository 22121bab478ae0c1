"""The handshake, in which a node tells the server its site, its version and its data."""

import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

from flwr.app import ConfigRecord, ConfigRecordValues, RecordDict

from fedlocal.data.tables.machines.agreement import read_outline
from fedlocal.flower.code_digest import digest_code
from fedlocal.flower.noise_reports import read_noise_report
from fedlocal.flower.records import RunSpec, parse_run_token, write_run_spec
from fedlocal.flower.refusals import DIFFERENT, read_refusal
from fedlocal.flower.sites import UNKNOWN_DEVICE
from fedlocal.flower.transport import Machine
from fedlocal.utils.escaping import visible
from fedlocal.utils.version import __version__

MOST_PARTITIONS = 100_000
# Characters that are kept of a node's name, version and device.
LONGEST_TEXT = 100
_KNOWN_SITES = "known sites"
_SOFTWARE = "software"
# A warning, which follows the name of a site.
OTHER_CODE = (
    f"runs other code of fedlocal {__version__} than the server, which may change the results;"
    " install the same commit on all machines, and restart their services"
)


class Greeting(NamedTuple):
    """The handshake reply of a node that can take part in the run.

    Attributes:
        machine: The node's id, partition and data summary.
        name: The site's name.
        version: The site's version of fedlocal.
        device: The device on which the site trains.
        data_version: Version of the site's data; see `fedlocal.flower.node_data`.
        keeps_models: Whether the site has a folder for trained models.
    """

    machine: Machine
    name: str
    version: str
    device: str
    data_version: int
    keeps_models: bool


class Objection(NamedTuple):
    """The outcome of a handshake with a node that cannot take part in the run.

    Attributes:
        reason: The explanation for the operator.
        is_permanent: Whether retrying is useless until somebody changes the node or the run.
        site: The site's name; "" if unknown.
        version: The site's version of fedlocal; "" if unknown.
    """

    reason: str
    is_permanent: bool = False
    site: str = ""
    version: str = ""


def write_handshake(run_spec: RunSpec, run: str) -> RecordDict:
    """Return the content of the server's first message to a node; `run` is the run's token."""
    spec = ConfigRecord({**write_run_spec(run_spec), "run": run})
    software = ConfigRecord({"version": __version__, "code": digest_code()})
    return RecordDict({"pact": spec, _SOFTWARE: software})


def read_code_digest(content: RecordDict) -> str:
    """Return the sender's source code digest from a handshake or its reply; "" if it has none."""
    return _line(content.config_records.get(_SOFTWARE, {}), "code")


def explain_server_version(handshake: RecordDict) -> str:
    """Describe a mismatch between the server's and this node's fedlocal versions; "" if none."""
    version = _line(handshake.config_records.get(_SOFTWARE, {}), "version")
    return "" if version in ("", __version__) else _describe_versions(__version__, version)


def add_known_sites(handshake: RecordDict, partitions: list[int]) -> None:
    """Add to a handshake the partition ids of the sites whose data the run already uses."""
    handshake[_KNOWN_SITES] = ConfigRecord({"partitions": " ".join(map(str, partitions))})


def is_new_site(content: RecordDict, partition: int) -> bool:
    """Return whether a message states that the run does not use a site's data yet."""
    known = content.config_records.get(_KNOWN_SITES, {}).get("partitions")
    return known is not None and str(partition) not in str(known).split()


def read_token(content: RecordDict) -> str:
    """Return the run's unique id (its token), which every message to a node contains.

    Raises:
        KeyError, ValueError: The message has no valid token.
    """
    return parse_run_token(content.config_records["pact"])


def write_greeting(
    machine: Machine, device: str, data_version: int, keeps_models: bool
) -> RecordDict:
    """Encode a node's reply to the handshake; the node id of `machine` is not sent."""
    fields: dict[str, ConfigRecordValues] = {
        "partition-id": machine.partition,
        "num-partitions": machine.num_partitions,
        "examples": machine.examples,
        "outline": machine.outline,
        "device": device,
        "data-version": data_version,
        "keeps-models": keeps_models,
    }
    software = ConfigRecord({"code": digest_code()})
    return RecordDict({"machine": ConfigRecord(fields), _SOFTWARE: software})


def read_greeting(node: int, content: RecordDict) -> Greeting | Objection:
    """Read a node's reply to the handshake."""
    sender = content.config_records.get("sender", {})
    name = _line(sender, "site")
    version = _line(sender, "version")
    if (refused := read_refusal(content)) is not None:
        cause, reason = refused
        if cause == DIFFERENT and version != __version__:
            reason = _describe_versions(version or "0.4 or earlier", __version__)
        return Objection(visible(reason), cause == DIFFERENT, name, version)
    try:
        fields = content.config_records["machine"]
        machine = _read_machine(node, fields)
        data_version = operator.index(fields.get("data-version", 0))  # type: ignore[arg-type]
    except (KeyError, TypeError, ValueError) as error:
        reason = f"its first reply (the handshake) cannot be read: {error}"
        return Objection(visible(reason), False, name, version)
    device = _line(fields, "device") or UNKNOWN_DEVICE
    keeps_models = bool(fields.get("keeps-models"))
    name = name or str(machine.partition)
    return Greeting(machine, name, version, device, data_version, keeps_models)


def _describe_versions(site_version: str, server_version: str) -> str:
    return (
        f"it has fedlocal {site_version}, and the server has {server_version};"
        " install the same version on all machines, and restart their services"
    )


def _read_machine(node: int, fields: Mapping[str, Any]) -> Machine:
    """Parse and validate the partition, example count and data summary in a handshake reply.

    Raises:
        KeyError: Something is missing.
        TypeError, ValueError: A value is no whole number, or outside its range.
    """
    partition, count, examples = (
        operator.index(fields[key]) for key in ("partition-id", "num-partitions", "examples")
    )
    if not (0 <= partition < count <= MOST_PARTITIONS and examples >= 0):
        raise ValueError(f"partition {partition} of {count} with {examples} examples is invalid")
    outline = str(fields.get("outline", ""))
    read_outline(outline)
    read_noise_report(outline)
    return Machine(node, partition, count, examples, outline)


def _line(record: Mapping[str, Any], key: str) -> str:
    """Return `record[key]` as one printable line of limited length; "" if the key is missing."""
    return visible(" ".join(str(record.get(key, "")).split())[:LONGEST_TEXT])
