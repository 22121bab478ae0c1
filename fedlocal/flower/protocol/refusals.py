"""Replies by which a node refuses a request. This module has only light imports."""

from traceback import print_exception

from flwr.app import ConfigRecord, RecordDict

from fedlocal.utils.source_code import __version__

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
    """Raised at a site to refuse the server's request; the server receives the error text.

    Attributes:
        cause: A code for the kind of refusal, which is sent too. By default it says that the site's
            run does not match the server's.
    """

    cause = RUN_MISMATCH


class Declined(Refused):
    """Raised at a site if a request violates its privacy limits; retrying is useless."""

    cause = DECLINED


class BudgetSpent(Declined):
    """Raised if a request would cost more than remains of a differential privacy budget."""

    cause = BUDGET_SPENT


class HookFailed(Exception):
    """Raised on a node if user code in a `fedlocal.Method` hook has raised an error.

    The text says where the error occurred, and is sent to the server.
    """


def encode_refusal(cause: str, text: str) -> RecordDict:
    """Encode a node's reply that refuses the server's request.

    The server acts on `cause`, such as `STALE_MODEL`, and shows `text` to the operator.
    """
    return RecordDict({"refused": ConfigRecord({"cause": cause, "text": text})})


def flag_refusal_as_unreadable_data(refusal: RecordDict) -> None:
    """Flag a node's refusal reply as caused by unreadable local data, which waiting cannot fix."""
    refusal.config_records["refused"]["data-fault"] = True


def is_unreadable_data_refusal(content: RecordDict) -> bool:
    """Return whether a reply is a refusal because the site cannot read its data."""
    return bool(content.config_records.get("refused", {}).get("data-fault"))


def flag_refusal_as_transient(refusal: RecordDict) -> None:
    """Flag a node's refusal reply as having a temporary cause, such as a storage outage."""
    refusal.config_records["refused"]["transient"] = True


def is_transient_refusal(content: RecordDict) -> bool:
    """Return whether a reply is a refusal with a temporary cause, such as a storage outage."""
    return bool(content.config_records.get("refused", {}).get("transient"))


def decode_refusal(content: RecordDict) -> tuple[str, str] | None:
    """Return (cause code, explanation) if a node's reply refuses the request; otherwise None."""
    refused = content.config_records.get("refused")
    if refused is None:
        return None
    # One line of limited length, whatever the node sends.
    text = " ".join(str(refused.get("text", "no reason given")).split())[:MAX_REASON_LENGTH]
    return str(refused.get("cause", REQUEST_FAILED)), text


def read_refusal_cause(content: RecordDict) -> str:
    """Return the cause code, such as "stale", if a node's reply refuses the request; else ""."""
    return (decode_refusal(content) or ("",))[0]


def log_and_redact_error(error: Exception) -> str:
    """Print an error's traceback at the site, and return a text that is safe to send to the server.

    The text names only the error's type, because its message may quote the site's data.
    """
    print_exception(error)
    return f"it failed with {type(error).__name__}; the site's own log gives the reason"


def add_site_name_and_version(content: RecordDict, site: str) -> RecordDict:
    """Add the site's name and fedlocal version to a node's reply in place; return the reply."""
    content["sender"] = ConfigRecord({"site": site, "version": __version__})
    return content
