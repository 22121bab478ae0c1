"""The handshake, in which a node tells the server its site, its version and its data.

The reply has a JSON summary of the site's data. That summary also holds the site's DP-SGD settings,
its remaining privacy budget, and the status of its stored train/test split. Besides the constants
below, the causes of `fedlocal.data.loaders.nodes.row_sides.UnknownSides` are such statuses.
"""

import json
import operator
from bisect import bisect_left
from collections.abc import Mapping
from math import inf
from typing import Any, NamedTuple

from flwr.app import ConfigRecord, ConfigRecordValues, RecordDict

from fedlocal.data.tables.machines.agreement import parse_data_format_json
from fedlocal.flower.host.software import digest_code
from fedlocal.flower.protocol.records import RunSpec, encode_run_spec, parse_run_token
from fedlocal.flower.protocol.refusals import RUN_MISMATCH, decode_refusal
from fedlocal.flower.protocol.sites import UNKNOWN_DEVICE
from fedlocal.flower.protocol.transport import Machine
from fedlocal.rounds.privacy.example import SiteNoise
from fedlocal.utils.source_code import __version__
from fedlocal.utils.text import escape_control_characters

MAX_PARTITIONS = 100_000
# Characters that are kept of a node's name, version and device.
MAX_TEXT_LENGTH = 100
_KNOWN_SITES = "known sites"
_SOFTWARE = "software"
# A warning, which follows the name of a site.
CODE_MISMATCH_WARNING = (
    f"runs other code of fedlocal {__version__} than the server, which may change the results;"
    " install the same commit on all machines, and restart their services"
)

NOISE = "noise"
BUDGET = "budget_left"
# Largest factor by which a site's noise is raised, so that a run fits its budget.
MAX_NOISE_FACTOR = 2

SPLIT = "split"
# The rows are split into training and held-out rows as recorded.
RECORDED = "recorded"
# There is no record, but the handshake tells whether the data have changed.
UNRECORDED = "unrecorded"
# There is no record, and the handshake shows a change only if the row count differs.
UNPROVEN = "unproven"
# The remaining held-out rows are fewer than `allow.least_rows`.
TOO_FEW = "too few rows"

# Name of the record, in messages and on the node.
DATA = "data"
# dp-accounting computes whole orders by a finite sum, and others by a series.
RENYI_ORDERS = range(2, 1025)
_MAX_STEPS = 10**12
_NOISE_HUNDREDTHS = range(4, 100_000)


class HandshakeReply(NamedTuple):
    """The handshake reply of a node that can take part in the run.

    Attributes:
        machine: The node's id, partition and data summary.
        name: The site's name.
        version: The site's version of fedlocal.
        device: The device on which the site trains.
        data_version: 0 for the data with which the site began the run; higher for changed data.
        keeps_models: Whether the site has a folder for trained models.
    """

    machine: Machine
    name: str
    version: str
    device: str
    data_version: int
    keeps_models: bool


class HandshakeFailure(NamedTuple):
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


class RemainingBudget(NamedTuple):
    """The unspent part of a site's privacy budget, in Rényi differential privacy.

    Attributes:
        order: The Rényi order at which the site accounts.
        divergence: The Rényi divergence that the budget still allows.
    """

    order: int
    divergence: float

    def count_steps(self, noise: float, rate: float) -> int:
        """Return how many more DP-SGD steps fit, at this noise multiplier and sampling rate."""
        cost = compute_step_rdp_cost(self.order, noise, rate)
        return int(min(max(self.divergence, 0) / cost, _MAX_STEPS))

    def find_min_noise(self, sampling_rate: float, steps: int) -> float:
        """Return the smallest noise multiplier (to 0.01) at which the steps fit; inf if none."""
        index = bisect_left(
            _NOISE_HUNDREDTHS, steps, key=lambda n: self.count_steps(n / 100, sampling_rate)
        )
        return _NOISE_HUNDREDTHS[index] / 100 if index < len(_NOISE_HUNDREDTHS) else inf


def encode_handshake(run_spec: RunSpec, run_token: str) -> RecordDict:
    """Encode the server's first message to a node: the run's settings and the server's version.

    `run_token` is the run's unique id.
    """
    spec = ConfigRecord({**encode_run_spec(run_spec), "run": run_token})
    software = ConfigRecord({"version": __version__, "code": digest_code()})
    return RecordDict({"pact": spec, _SOFTWARE: software})


def read_code_digest(content: RecordDict) -> str:
    """Return the sender's source code digest from a handshake or its reply; "" if it has none."""
    return _read_sanitized_text(content.config_records.get(_SOFTWARE, {}), "code")


def explain_version_mismatch(handshake: RecordDict) -> str:
    """Describe a mismatch between the server's and this node's fedlocal versions; "" if none."""
    version = _read_sanitized_text(handshake.config_records.get(_SOFTWARE, {}), "version")
    return "" if version in ("", __version__) else _format_version_mismatch(__version__, version)


def add_joined_site_ids(handshake: RecordDict, partitions: list[int]) -> None:
    """Add to a handshake the partition ids of the sites that have already joined with local data.

    The handshake is the server's first message to a node in a run. From the list, a node can tell
    whether it is joining the run for the first time or reconnecting.
    """
    handshake[_KNOWN_SITES] = ConfigRecord({"partitions": " ".join(map(str, partitions))})


def is_new_site(content: RecordDict, partition: int) -> bool:
    """Return whether the server's message says that the site `partition` is new to the run.

    The server's handshake lists the sites that have already joined with local data, and all others
    are new. The result is False for a message without that list.
    """
    known = content.config_records.get(_KNOWN_SITES, {}).get("partitions")
    return known is not None and str(partition) not in str(known).split()


def read_run_token(content: RecordDict) -> str:
    """Return the run's unique id (its token), which every message to a node contains.

    Raises:
        KeyError, ValueError: The message has no valid token.
    """
    return parse_run_token(content.config_records["pact"])


def encode_handshake_reply(
    machine: Machine, device: str, data_version: int, keeps_models: bool
) -> RecordDict:
    """Encode a node's reply to the server's first message, in which the node describes itself.

    `HandshakeReply` describes the arguments. The node id in `machine` is not sent.
    """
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


def decode_handshake_reply(node_id: int, content: RecordDict) -> HandshakeReply | HandshakeFailure:
    """Decode the reply to the server's first message from the node with the Flower id `node_id`.

    Returns:
        The node's description of itself, or a `HandshakeFailure` if the node refuses the run or its
        reply is malformed.
    """
    sender = content.config_records.get("sender", {})
    name = _read_sanitized_text(sender, "site")
    version = _read_sanitized_text(sender, "version")
    if (refused := decode_refusal(content)) is not None:
        cause, reason = refused
        if cause == RUN_MISMATCH and version != __version__:
            reason = _format_version_mismatch(version or "of an unknown version", __version__)
        return HandshakeFailure(
            escape_control_characters(reason), cause == RUN_MISMATCH, name, version
        )
    try:
        fields: Any = content.config_records["machine"]
        partition, count, examples = (
            operator.index(fields[key]) for key in ("partition-id", "num-partitions", "examples")
        )
        if not (0 <= partition < count <= MAX_PARTITIONS and examples >= 0):
            raise ValueError(
                f"partition {partition} of {count} with {examples} examples is invalid"
            )
        outline = str(fields["outline"])
        # Both calls raise an error for an invalid summary.
        parse_data_format_json(outline)
        read_dp_settings_from_summary(outline)
        data_version = operator.index(fields["data-version"])
    except (KeyError, TypeError, ValueError) as error:
        reason = f"its first reply (the handshake) cannot be read: {error}"
        return HandshakeFailure(escape_control_characters(reason), False, name, version)
    device = _read_sanitized_text(fields, "device") or UNKNOWN_DEVICE
    keeps_models = bool(fields.get("keeps-models"))
    machine = Machine(node_id, partition, count, examples, outline)
    name = name or str(partition)
    return HandshakeReply(machine, name, version, device, data_version, keeps_models)


def _format_version_mismatch(site_version: str, server_version: str) -> str:
    """Return the error text for a site whose fedlocal version differs from the server's."""
    return (
        f"it has fedlocal {site_version}, and the server has {server_version};"
        " install the same version on all machines, and restart their services"
    )


def _read_sanitized_text(record: Mapping[str, Any], key: str) -> str:
    """Return `record[key]` as one printable line of limited length; "" if the key is missing."""
    return escape_control_characters(" ".join(str(record.get(key, "")).split())[:MAX_TEXT_LENGTH])


def add_dp_settings_to_summary(
    summary_json: str, site_noise: SiteNoise, remaining_budget: RemainingBudget | None
) -> str:
    """Return a site's JSON data summary with its DP-SGD settings and remaining budget added.

    `summary_json` may be "", and `remaining_budget` is None if the site has set no budget.
    """
    return json.dumps(
        json.loads(summary_json or "{}") | {NOISE: site_noise, BUDGET: remaining_budget}
    )


def read_dp_settings_from_summary(
    summary_json: str,
) -> tuple[SiteNoise | None, RemainingBudget | None]:
    """Read the DP-SGD settings and budget from the JSON data summary that a joining site sends.

    Returns:
        The site's noise multiplier with its sampling rate, and its unspent privacy budget. Each of
        the two is None if the site did not report it.

    Raises:
        TypeError, ValueError: A value is invalid.
    """
    report = json.loads(summary_json or "{}")
    site_noise = SiteNoise(*map(float, report[NOISE])) if NOISE in report else None
    if site_noise is not None and not (0 <= site_noise.noise < inf and 0 < site_noise.rate <= 1):
        raise ValueError(f"noise {site_noise.noise} at sampling rate {site_noise.rate} is invalid")
    remaining_budget = RemainingBudget(*report[BUDGET]) if report.get(BUDGET) else None
    if remaining_budget is not None and not (
        remaining_budget.order in RENYI_ORDERS and abs(remaining_budget.divergence) < 1e300
    ):
        raise ValueError(f"the budget {remaining_budget} is invalid")
    return site_noise, remaining_budget


def add_expected_dp_settings(content: RecordDict, site_noise: SiteNoise) -> None:
    """Add to a request the DP-SGD noise multiplier and sampling rate that the site should use.

    The server's privacy accounting assumes these values.
    """
    content[NOISE] = ConfigRecord(site_noise._asdict())


def read_expected_dp_settings(content: RecordDict) -> SiteNoise:
    """Return the DP-SGD noise multiplier and sampling rate that the server expects of this site.

    Raises:
        KeyError: The request does not contain these values.
    """
    record: Any = content.config_records[NOISE]
    return SiteNoise(record["noise"], record["rate"])


def add_split_status(data_summary_json: str, status: str) -> str:
    """Return a site's `data_summary_json` with the status of its train/test split added.

    The status, such as `RECORDED`, tells the server whether the site still holds out the same rows.
    """
    return json.dumps(json.loads(data_summary_json or "{}") | {SPLIT: status})


def read_split_status(data_summary_json: str) -> str:
    """Return the status of a site's train/test split from its `data_summary_json`.

    The status, such as `RECORDED`, says whether the site still holds out the same rows. It is "" if
    the run does not evaluate on the clients.
    """
    return str(json.loads(data_summary_json or "{}").get(SPLIT, ""))


def encode_data_size_and_version(num_examples: int, version: int) -> ConfigRecord:
    """Encode the example count and the data version that the server expects of a site.

    The site refuses a request if its local data no longer match. `version` is 0 for the data with
    which the site began the run, and higher for each different dataset since.
    """
    return ConfigRecord({"examples": num_examples, "version": version})


def describe_data_change(rows_before: int, rows_after: int) -> str:
    """Return a phrase that tells how a site's data changed, from the old and new row counts.

    Both counts include the site's test set. Equal counts mean that the content or order changed.
    """
    if rows_after == rows_before:
        return f"it still has {rows_after} rows, but their content or order differs"
    return f"it had {rows_before} rows, and now has {rows_after}"


def compute_step_rdp_cost(order: int, noise_multiplier: float, sampling_rate: float) -> float:
    """Return the Rényi DP cost of one DP-SGD step with Poisson sampling, at this Rényi order.

    If rounding errors give a cost that is not positive, the result is infinity, so that no step is
    ever free.
    """
    from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, rdp

    accountant = rdp.RdpAccountant([order])
    accountant.compose(PoissonSampledDpEvent(sampling_rate, GaussianDpEvent(noise_multiplier)))
    return float(accountant.rdp[0]) if accountant.rdp[0] > 0 else inf
