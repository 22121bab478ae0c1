"""The server's record of each site of a run, and the files that share it with the operator.

A site is the node of one partition. This module has only light imports, for `fedlocal-deploy`.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from operator import index
from pathlib import Path

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import SITES
from fedlocal.utils.files.writing import write_atomically

UNKNOWN_DEVICE = "an unknown device"
# Parts of error messages by which the run manager tells an outage from the run's own failure.
RESUMABLE = "The run resumes when you repeat the command"
SUPERLINK_FAILED = "a request to the SuperLink failed"
# Record in the messages of a masked run that has lost sites: the names of its first `sites`, and
# the partition ids of the `lost` ones.
LOST_SITES_RECORD = "continued"


class Stopped(Exception):
    """The operator has asked the run to stop."""


@dataclass
class Site:
    """The server's record of one participating machine of a Flower run, as stored in sites.json.

    Attributes:
        name: Its name; by default its partition id.
        examples: Number of its own examples that the run uses; 0 if it has none or is yet to join.
        data_version: Which version of its data the run uses; see `fedlocal.flower.node.data`.
        data_changes: For each change of its data, `after_round`, `rows_before` and `rows_after`.
        outline: JSON summary of its data's columns, classes and scaling.
        version: Its version of fedlocal; "" if it has never answered.
        device: The device that it trains on.
        last_answer: Time of its last usable answer, in ISO format; "" for none.
        is_awaited: Whether the run is waiting for it.
        keeps_models: Whether it has a folder for trained models.
        model_round: Round of the model that it has received; 0 for none.
    """

    name: str
    examples: int = 0
    data_version: int = 0
    data_changes: list[dict[str, int]] = field(default_factory=list)
    outline: str = ""
    version: str = ""
    device: str = UNKNOWN_DEVICE
    last_answer: str = ""
    is_awaited: bool = False
    keeps_models: bool = True
    model_round: int = 0

    def record_reply_time(self) -> None:
        """Record that the site has just answered."""
        self.last_answer = _format_current_time()


@dataclass
class SiteActivity:
    """The progress of a run's sites for `fedlocal-deploy status`, by their names.

    Attributes:
        updates: The number of usable replies to training requests; None if the run was resumed
            without a stored count.
        open_since: The time of each unanswered request, in ISO format.
    """

    updates: dict[str, int] | None = field(default_factory=dict)
    open_since: dict[str, str] = field(default_factory=dict)

    def open_request(self, site: Site) -> None:
        """Record that a request to the site is being sent."""
        self.open_since[site.name] = _format_current_time()

    def close_request(self, site: Site) -> None:
        """Remove the site's request from the open requests."""
        self.open_since.pop(site.name, None)

    def count_update(self, site: Site) -> None:
        """Record that the site has sent a usable update."""
        if self.updates is not None:
            self.updates[site.name] = self.updates.get(site.name, 0) + 1


@dataclass
class PayloadCount:
    """Running totals of the payload bytes that the server and the sites have sent each other.

    Attributes:
        total: The bytes of all messages.
        first_round: The first round that the count includes.
        training: The part of `total` that was sent for training.
        evaluation: The part of `total` that was sent for evaluation.
        is_reported: Whether the user was told that `evaluation` is the larger part; not stored.
    """

    total: int = 0
    first_round: int = 1
    training: int = 0
    evaluation: int = 0
    is_reported: bool = False


def format_site_names(sites: Iterable[Site], most: int = 10) -> str:
    """Format the names of sites for a log or error message.

    >>> format_site_names([Site("north")])
    'site north'
    >>> format_site_names([Site("0"), Site("1"), Site("2")], most=2)
    'sites 0, 1 and 1 more'
    """
    names = [site.name for site in sites]
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return f"site{'s' * (len(names) != 1)} {', '.join(names[:most])}{more}"


def has_default_names(sites: Sequence[Site]) -> bool:
    """Return whether the sites have no names other than their partition ids."""
    return all(site.name == str(partition) for partition, site in enumerate(sites))


def save_sites(
    folder: Path,
    sites: Sequence[Site],
    traffic: PayloadCount | None = None,
    activity: SiteActivity | None = None,
) -> None:
    """Write the sites, the bytes exchanged with them and their activity into a run's folder."""
    content = {"format": FORMAT, "sites": [*map(asdict, sites)]}
    if traffic is not None:
        content["exchanged"] = asdict(traffic)
        del content["exchanged"]["is_reported"]
    if activity is not None:
        content["activity"] = asdict(activity)
    write_atomically(folder / SITES, json.dumps(content, indent=1) + "\n")


def load_sites(folder: Path) -> list[Site]:
    """Read the sites from sites.json in a run's folder; return [] if the file does not exist.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / SITES
    if not path.exists():
        return []
    with wrap_parse_errors(path, "the sites of a run"):
        return [Site(**site) for site in read_stored("sites", path)["sites"]]


def load_site_activity(folder: Path) -> SiteActivity:
    """Read the sites' activity from sites.json in a run's folder.

    Raises:
        FileRefused: The file is damaged.
    """
    path = folder / SITES
    with wrap_parse_errors(path, "the sites of a run"):
        stored = read_stored("sites", path).get("activity") if path.exists() else None
        if stored is None:
            return SiteActivity(updates=None)
        if (updates := stored["updates"]) is not None:
            updates = {name: index(count) for name, count in dict(updates).items()}
        return SiteActivity(updates, dict(stored["open_since"]))


def load_payload_byte_counts(folder: Path, rounds_done: int) -> PayloadCount:
    """Load the counts of bytes exchanged with the sites from sites.json in a run's folder.

    If none are stored, return zero counts that start after the `rounds_done` completed rounds.

    Raises:
        FileRefused: The file is damaged.
    """
    path = folder / SITES
    with wrap_parse_errors(path, "the sites of a run"):
        stored = read_stored("sites", path).get("exchanged") if path.exists() else None
        if stored is None:
            return PayloadCount(first_round=rounds_done + 1)
        return PayloadCount(
            total=index(stored["total"]),
            first_round=index(stored["first_round"]),
            training=index(stored["training"]),
            evaluation=index(stored["evaluation"]),
        )


def _format_current_time() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
