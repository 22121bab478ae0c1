"""Replies by which a node refuses a request. This module has only light imports."""

from traceback import print_exception

from flwr.app import ConfigRecord, RecordDict

from fedlocal.utils.version import __version__

# Causes of refusals.
STALE_MODEL = "stale"
LOST_STATE = "lost"
RUN_MISMATCH = "different"
REQUEST_FAILED = "broken"
DATA_CHANGED = "other data"
OUT_OF_RANGE = "out of range"
HOOK_FAILED = "hook failed"
# Causes that end a run, because asking again is useless.
DECLINED = "declined"
BUDGET_SPENT = "budget spent"
# Causes that a site gives before it computes anything from its data.
CAUSES_BEFORE_COMPUTING = (
    STALE_MODEL,
    LOST_STATE,
    RUN_MISMATCH,
    DATA_CHANGED,
    DECLINED,
    BUDGET_SPENT,
)
# Causes after which a new handshake tells what has changed at the site.
SITE_CHANGE_CAUSES = (RUN_MISMATCH, DATA_CHANGED)
# Beginnings of the reasons for which a node cannot join a run.
CANNOT_BUILD = "this machine cannot build the run: "
CANNOT_READ = "this machine cannot read its data: "
# Characters of a refusal that are shown.
MAX_REASON_LENGTH = 500


class Refused(Exception):
    """The site refuses a request; the server receives the message and the code in `cause`."""

    cause = RUN_MISMATCH


class Declined(Refused):
    """A request breaks a limit of the site."""

    cause = DECLINED


class BudgetSpent(Declined):
    """A privacy budget does not cover a request."""

    cause = BUDGET_SPENT


class HookFailed(Exception):
    """A hook of a `fedlocal.Method` raised an error; the message tells the server where."""


def encode_refusal(cause: str, text: str) -> RecordDict:
    """Return the content of a reply that refuses a request, with the reason."""
    return RecordDict({"refused": ConfigRecord({"cause": cause, "text": text})})


def mark_data_fault(refusal: RecordDict) -> None:
    """State in a refusal that the site cannot read its data, so that waiting does not help."""
    refusal.config_records["refused"]["data-fault"] = True


def is_data_fault(content: RecordDict) -> bool:
    """Return whether a reply is a refusal because the site cannot read its data."""
    return bool(content.config_records.get("refused", {}).get("data-fault"))


def mark_transient(refusal: RecordDict) -> None:
    """State in a refusal that its cause, such as an outage of the storage, may pass by itself."""
    refusal.config_records["refused"]["transient"] = True


def is_transient(content: RecordDict) -> bool:
    """Return whether a reply is a refusal with a temporary cause, such as a storage outage."""
    return bool(content.config_records.get("refused", {}).get("transient"))


def decode_refusal(content: RecordDict) -> tuple[str, str] | None:
    """Return a refusal's cause code and its explanation; None for any other reply."""
    refused = content.config_records.get("refused")
    if refused is None:
        return None
    # One line of limited length, whatever the node sends.
    text = " ".join(str(refused.get("text", "no reason given")).split())[:MAX_REASON_LENGTH]
    return str(refused.get("cause", REQUEST_FAILED)), text


def read_refusal_cause(content: RecordDict) -> str:
    """Return the cause of a refusal; "" for any other reply."""
    return (decode_refusal(content) or ("",))[0]


def log_and_redact_error(error: Exception) -> str:
    """Print an error locally; return a reason without its text, which may quote the site's data."""
    print_exception(error)
    return f"it failed with {type(error).__name__}; the site's own log gives the reason"


def add_sender(content: RecordDict, site: str) -> RecordDict:
    """Add the site's name and version to a handshake reply or a refusal; return the content."""
    content["sender"] = ConfigRecord({"site": site, "version": __version__})
    return content
