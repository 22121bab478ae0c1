"""Requests that a ClientApp process passes to the code that answers them.

This module is imported for every message, so it imports nothing heavy.
"""

from pathlib import Path
from typing import Any, NamedTuple

from flwr.app import Context, Message, RecordDict

from fedlocal.flower.protocol.refusals import Refused
from fedlocal.flower.protocol.sites import LOST_SITES_RECORD


class NodeRequest(NamedTuple):
    """A message from the server, with the settings and state of the node that received it.

    Attributes:
        kind: "train", "evaluate" or "query".
        content: The message's records.
        kept: The records that the node stores between messages.
        partition: The node's partition id.
        num_partitions: Number of nodes in the run.
        data: Path of the node's local data; "" for none.
        classes: Path of the file with the names of all classes; "" for none.
        columns: Path of the file with the preprocessing of all tables; "" for none.
        state: Folder that stores the node's state instead of `Context.state`; "" for none.
    """

    kind: str
    content: RecordDict
    kept: RecordDict
    partition: int
    num_partitions: int
    data: str = ""
    classes: str = ""
    columns: str = ""
    state: str = ""


class OwnSite(NamedTuple):
    """The name, folders and rules of the site at which a node runs.

    Attributes:
        name: The site's name; "" to use the partition id.
        folder: Folder for the site's trained models; "" for none.
        keys: Folder with the site's private key and its approved list of all sites; "" for none.
        requires_masks: Whether runs must use secure aggregation (`allow.secure_aggregation`).
        allows_scores: Whether the site may send its evaluation scores unmasked in a run with secure
            aggregation (`allow.scores`).
    """

    name: str = ""
    folder: str = ""
    keys: str = ""
    requires_masks: bool = False
    allows_scores: bool = False


def read_site_settings(context: Context) -> OwnSite:
    """Read the site's name, folders and rules from the node's configuration."""
    node_config = context.node_config
    name = str(node_config.get("site-name", ""))
    folder = str(node_config.get("site-folder", ""))
    if not (folder or "data" in node_config) and (
        keys := _get_simulated_node_folder(context, "keys")
    ):
        return OwnSite(name, keys=keys, allows_scores=True)
    return OwnSite(
        name,
        folder,
        keys=folder,
        requires_masks=bool(node_config.get("requires-secure-aggregation")),
        allows_scores=bool(node_config.get("allows-scores")),
    )


def build_node_request(kind: str, message: Message, context: Context) -> NodeRequest:
    """Combine a message with the node's settings; raise Refused if the site is not in the run."""
    node_config = context.node_config
    partition, num_partitions = _resolve_partition(message, context)
    return NodeRequest(
        kind=kind,
        content=message.content,
        kept=context.state,
        partition=partition,
        num_partitions=num_partitions,
        data=str(node_config.get("data", "")),
        classes=str(node_config.get("classes", "")),
        columns=str(node_config.get("columns", "")),
        state=str(node_config.get("state", "")) or _get_simulated_node_folder(context, "nodes"),
    )


def read_original_and_lost_sites(content: RecordDict) -> tuple[list[str], list[int]]:
    """Read from a server message which sites have dropped out of a secure aggregation run.

    Returns:
        The names of all sites with which the run began, and the partition ids of those that it
        continues without. Both lists are empty if no site has dropped out.
    """
    record: Any = content.config_records.get(LOST_SITES_RECORD, {})
    return [*record.get("sites", ())], [*record.get("lost", ())]


def _resolve_partition(message: Message, context: Context) -> tuple[int, int]:
    """Return the node's partition id and the number of partitions.

    Both come from the node's configuration, unless that sets `server-assigns` and the server sends
    a list of sites. The id is then the site's position in that list.

    Raises:
        Refused: The site is not in the server's list, or has dropped out of the run.
    """
    node_config = context.node_config
    sites = str(context.run_config.get("sites", "")).split()
    original_sites, lost = read_original_and_lost_sites(message.content)
    sites = [
        "" if partition in lost else name for partition, name in enumerate(original_sites)
    ] or sites
    if not (node_config.get("server-assigns") and sites):
        return int(node_config["partition-id"]), int(node_config["num-partitions"])
    if (name := str(node_config["site-name"])) not in sites:
        raise Refused("it is not among the sites with which this run began")
    return sites.index(name), len(sites)


def _get_simulated_node_folder(context: Context, key: str) -> str:
    """Return a simulated node's subfolder of the folder `run_config[key]`; "" if that is unset."""
    parent = str(context.run_config.get(key, ""))
    return str(Path(parent) / str(context.node_config["partition-id"])) if parent else ""


def find_warnings_folder(context: Context) -> Path | None:
    """Return the folder for a simulated node's warnings; None at a deployed site."""
    is_site = "site-folder" in context.node_config or "data" in context.node_config
    folder = "" if is_site else _get_simulated_node_folder(context, "fedlocal-warnings")
    return Path(folder) if folder else None


def find_worker_folder(context: Context) -> Path | None:
    """Return the folder with the socket and log of the node's long-lived worker process.

    None means that no worker is configured, and messages are handled in the ClientApp process.
    """
    folder = str(context.node_config.get("worker", ""))
    return Path(folder) if folder else None
