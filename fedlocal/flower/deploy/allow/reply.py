"""Answer a message under a site's rules: check, log, and only then run the ClientApp."""

import sys
import traceback
from pathlib import Path

from flwr.app import Context, Error, Message

from fedlocal.flower.deploy.allow.admission import (
    Bundle,
    Task,
    check_task_allowed,
    log_admission_decision,
)
from fedlocal.flower.deploy.allow.rules import NotAllowed, SiteAllowlist, load_site_allowlist
from fedlocal.flower.host.wire_numbers import ErrorCode
from fedlocal.flower.limits.settings import LIMITS_CONFIG_KEY
from fedlocal.flower.protocol.refusals import (
    BUDGET_SPENT,
    DECLINED,
    RUN_MISMATCH,
    add_site_name_and_version,
    decode_refusal,
    encode_refusal,
)
from fedlocal.utils.text import escape_control_characters

# The folder of unpacked apps, in the node's folder.
APPS_FOLDER = "allowed-apps"


def run_client_app_if_allowed(
    node_folder: Path, kind: str, app: bytes, message: Message, context: Context
) -> Message:
    """Check a server message against the site's allowlist, and run the ClientApp if permitted.

    The decision is written to the site's audit log before any of the app's code runs.

    Args:
        node_folder: The folder with node.toml, whose rules are read for every message.
        kind: Flower's type of the task.
        app: The Flower App Bundle.
        message: The server's message.
        context: The run's context; changed in place.

    Returns:
        The ClientApp's reply, an error reply if the app raised an exception, or a refusal.
    """
    task = Task(
        kind, message.metadata.run_id, Bundle(app), context.run_config, _read_overrides(message)
    )
    decision = _decide_admission(node_folder, task)
    refusal = str(decision) if isinstance(decision, NotAllowed) else None
    decision = _log_decision(node_folder, task, refusal) or decision
    if isinstance(decision, NotAllowed):
        return _refuse_task(str(decision), task, message, context)
    context.node_config["requires-secure-aggregation"] = decision.secure_aggregation
    context.node_config["allows-scores"] = decision.scores
    context.node_config[LIMITS_CONFIG_KEY] = decision.limits.to_json()
    reply = _run_client_app(task.bundle, node_folder / APPS_FOLDER, message, context)
    # The ClientApp applies the rules that need the built run or the request.
    refused = decode_refusal(reply.content) if reply.has_content() else None
    if refused and refused[0] in (RUN_MISMATCH, DECLINED, BUDGET_SPENT):
        _log_decision(node_folder, task, refused[1])
    return reply


def _log_decision(node_folder: Path, task: Task, refusal_reason: str | None) -> NotAllowed | None:
    """Record in the audit log that a task was allowed (`refusal_reason` is None), or why not.

    Returns:
        None on success. If the log cannot be written, an error with which to refuse the task.
    """
    try:
        log_admission_decision(node_folder, task, refusal_reason)
    except OSError as error:
        return _print_error_and_build_refusal("the audit log cannot be written", error)
    return None


def _read_overrides(message: Message) -> str | None:
    """Return a message's Hydra overrides; None if it is not one of fedlocal's messages.

    This reads the same text as `records.decode_run_spec`, whose module imports torch.
    """
    record = message.content.config_records.get("pact") if message.has_content() else None
    return None if record is None else str(record.get("overrides", ""))


def _decide_admission(node_folder: Path, task: Task) -> SiteAllowlist | NotAllowed:
    """Check a task against the section [allow] of the site's node.toml, which is read anew.

    Returns:
        The parsed rules if the task may run; otherwise a `NotAllowed` error, which is not raised.
        Missing or unreadable rules also refuse the task.
    """
    try:
        if (rules := load_site_allowlist(node_folder)) is None:
            return NotAllowed("", "the rules were lifted, and the node has not been restarted")
        check_task_allowed(task, rules)
    except NotAllowed as refused:
        return refused
    except Exception as error:
        return _print_error_and_build_refusal("the rules cannot be read or applied", error)
    return rules


def _print_error_and_build_refusal(problem: str, error: Exception) -> NotAllowed:
    """Print `error` locally, and return a refusal for the server that names only the `problem`.

    The error's own text is not sent, since it may quote the site's files.
    """
    print(escape_control_characters(f"{problem}: {error}"), file=sys.stderr, flush=True)
    return NotAllowed("", f"{problem}; the node's own output gives the reason")


def _refuse_task(reason: str, task: Task, message: Message, context: Context) -> Message:
    """Print why a task is refused, and return the reply that tells the server."""
    print(escape_control_characters(f"run {task.run} is {reason}"), flush=True)
    if task.overrides is None:
        return Message(Error(ErrorCode.LOAD_CLIENT_APP_EXCEPTION, reason), reply_to=message)
    site = context.node_config.get("site-name") or context.node_config.get("partition-id", "")
    return Message(
        add_site_name_and_version(encode_refusal(RUN_MISMATCH, reason), str(site)), reply_to=message
    )


def _run_client_app(
    bundle: Bundle, apps_folder: Path, message: Message, context: Context
) -> Message:
    """Unpack the app under `apps_folder` and run it; an exception becomes an error reply."""
    try:
        return bundle.load(apps_folder)(message, context)
    except Exception as error:
        traceback.print_exc()
        reason = f"{type(error).__name__}: {error}"
        return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)
