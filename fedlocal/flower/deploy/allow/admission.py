"""Answer a message under a site's rules: check the task, log it, and only then run the ClientApp.

Nothing of the app is written or imported before the task is allowed.
"""

import json
import os
import sys
import tomllib
import traceback
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from zipfile import ZipFile

from flwr.app import Context, Error, Message

from fedlocal.flower.deploy import submissions
from fedlocal.flower.deploy.allow.overrides import (
    build_override_refusal,
    check_overrides,
    parse_literal_overrides,
)
from fedlocal.flower.deploy.allow.rules import NotAllowed, SiteAllowlist, load_site_allowlist
from fedlocal.flower.deploy.submissions import PYPROJECT
from fedlocal.flower.host.app_bundle import CLIENT_APP
from fedlocal.flower.host.flower_internals import ErrorCode
from fedlocal.flower.limits.settings import LIMITS_CONFIG_KEY
from fedlocal.flower.protocol.refusals import (
    BUDGET_SPENT,
    DECLINED,
    RUN_MISMATCH,
    add_site_name_and_version,
    decode_refusal,
    encode_refusal,
)
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import escape_control_characters

CLIENT_TASK = "flwr-clientapp"
SECURE_AGGREGATION_KEY = "runtime.secure_aggregation"
# Keys of the run configuration that name no file of a node.
_SERVER_KEYS = *submissions.RUN_CONFIG_KEYS, "sweep"
# Keys that give simulated nodes their folders.
_SIMULATION_KEYS = "nodes", "keys", "fedlocal-warnings"
_FILES_OF_EVERY_APP = {submissions.PYPROJECT, ".info/CONTENT"}

AUDIT_LOG = "audit.jsonl"
# Bytes at the end of the log in which a run's last entry is looked for.
_TAIL_BYTES = 1 << 20

# The folder of unpacked apps, in the node's folder.
APPS_FOLDER = "allowed-apps"


def run_client_app_if_allowed(
    node_folder: Path, kind: str, app: bytes, message: Message, context: Context
) -> Message:
    """Check a server message against the site's allowlist, and run the ClientApp if permitted.

    The decision is written to the site's audit log before any of the app's code runs.

    The rules in `node_folder` are read for every message. `kind` is Flower's type of the task, and
    `app` the Flower App Bundle. The `context` is changed in place.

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
    try:
        reply = task.bundle.load(node_folder / APPS_FOLDER)(message, context)
    except Exception as error:
        traceback.print_exc()
        reason = f"{type(error).__name__}: {error}"
        reply = Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)
    # The ClientApp applies the rules that need the built run or the request.
    refused = decode_refusal(reply.content) if reply.has_content() else None
    if refused and refused[0] in (RUN_MISMATCH, DECLINED, BUDGET_SPENT):
        _log_decision(node_folder, task, refused[1])
    return reply


class Task(NamedTuple):
    """The app and settings that the server asks a node to run for one message.

    Attributes:
        kind: Flower's type of the task.
        run: Flower's id of the run.
        bundle: The app.
        run_config: The app's run configuration, with the server's values.
        overrides: The overrides in the message; None if the message is not one of fedlocal's.
    """

    kind: str
    run: int
    bundle: Bundle
    run_config: Mapping[str, object]
    overrides: str | None


@dataclass(frozen=True)
class Bundle:
    """A Flower App Bundle (a ZIP file of an app's code) received from the server, in memory.

    The content is untrusted: compare `hash` with the site's allowlist before using any other
    member.
    """

    content: bytes

    @cached_property
    def hash(self) -> str:
        """SHA-256 of the bytes; the name and the hash that the server states are never used."""
        return sha256(self.content).hexdigest()

    @cached_property
    def files(self) -> dict[str, bytes]:
        """Content of each file, by its relative path."""
        with ZipFile(BytesIO(self.content)) as archive:
            return {name: archive.read(name) for name in archive.namelist()}

    @cached_property
    def app(self) -> dict[str, Any]:
        """The table [tool.flwr.app] of pyproject.toml."""
        return tomllib.loads(self.files[PYPROJECT].decode())["tool"]["flwr"]["app"]

    @property
    def client_app(self) -> str:
        """The ClientApp as `module:attribute`; "" if there is none."""
        return self.app["components"].get("clientapp", "")

    def load(self, apps: Path) -> Any:
        """Unpack the app into `apps/HASH`, add that to `sys.path`, and import the ClientApp."""
        folder = apps / self.hash
        if not folder.exists():
            apps.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (
                TemporaryDirectory(dir=apps) as temp_dir,
                ZipFile(BytesIO(self.content)) as archive,
            ):
                archive.extractall(Path(temp_dir, "app"))
                Path(temp_dir, "app").rename(folder)
        sys.path.insert(0, str(folder))
        return resolve_name(self.client_app)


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


def check_task_allowed(task: Task, rules: SiteAllowlist) -> None:
    """Raise NotAllowed unless the site's allowlist permits the app and settings of a server task.

    This checks the app's hash, whether the app enforces the site's limits, Flower's run
    configuration, the Hydra overrides and any requirement of secure aggregation.
    """
    if task.kind != CLIENT_TASK:
        raise NotAllowed("apps", f"only ClientApps may run, and this task is a {task.kind}")
    if task.bundle.hash not in rules.apps:
        raise NotAllowed(
            "apps",
            f"the app {task.bundle.hash} is not listed. The site can review it, check its hash with"
            " `fedlocal-deploy hash`, and then put this line under [allow] in its node.toml:"
            f" apps = {json.dumps([*sorted(rules.apps), task.bundle.hash])}",
        )
    # Another ClientApp could ignore the site's limits, or the setting for secure aggregation.
    if (keys := rules.limits.list_active_keys()) and task.bundle.client_app != CLIENT_APP:
        raise NotAllowed(keys[0], f"only the ClientApp {CLIENT_APP} enforces this rule")
    if rules.limits.epsilon and task.bundle.files.keys() - _FILES_OF_EVERY_APP:
        raise NotAllowed("epsilon", "a budget admits only built-in components; run without --app")
    _check_run_config(task, rules)
    settings = parse_literal_overrides(task.overrides or "")
    check_overrides(settings, rules.settings, task.bundle.files)
    if not rules.secure_aggregation:
        return
    if task.bundle.client_app != CLIENT_APP:
        raise NotAllowed("secure_aggregation", f"only the ClientApp {CLIENT_APP} masks its replies")
    if {setting.key: setting.value for setting in settings}.get(SECURE_AGGREGATION_KEY) is not True:
        raise NotAllowed("secure_aggregation", f"the run needs {SECURE_AGGREGATION_KEY}=true")


def _check_run_config(task: Task, rules: SiteAllowlist) -> None:
    """Raise NotAllowed for an entry of Flower's run configuration that the rules do not accept."""
    # The hash covers the defaults.
    defaults = flatten(task.bundle.app.get("config", {}))
    for key, value in task.run_config.items():
        text = f"{key}={str(value).lower() if isinstance(value, bool) else value}"
        is_listed = key in _SERVER_KEYS or not rules.settings.isdisjoint((key, text))
        if key in _SIMULATION_KEYS or not (is_listed or value == defaults.get(key)):
            raise build_override_refusal(text, "is not accepted in the run configuration")


def _log_decision(node_folder: Path, task: Task, refusal_reason: str | None) -> NotAllowed | None:
    """Record in the audit log that a task was allowed (`refusal_reason` is None), or why not.

    Returns:
        None on success. If the log cannot be written, an error with which to refuse the task.
    """
    try:
        _log_admission_decision(node_folder, task, refusal_reason)
    except OSError as error:
        return _print_error_and_build_refusal("the audit log cannot be written", error)
    return None


def _log_admission_decision(node_folder: Path, task: Task, refusal_reason: str | None) -> None:
    """Append to the site's audit log whether a task from the server was allowed or refused.

    `refusal_reason` is the reason for refusing, or None if the task was allowed. The entry is
    synced to disk, or skipped if it repeats the last entry of the same run.

    Raises:
        OSError: The log cannot be written.
    """
    entry = {
        # Many readers of JSON would round a number of 64 bits.
        "run": str(task.run),
        "task": task.kind,
        "app": task.bundle.hash,
        "run_config": dict(sorted(task.run_config.items())),
        "overrides": task.overrides,
        "refusal": refusal_reason,
    }
    line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="seconds")} | entry).encode()
    descriptor = os.open(node_folder / AUDIT_LOG, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    with open(descriptor, "a+b") as log:
        size = log.tell()
        tail_start = log.seek(max(0, size - _TAIL_BYTES - len(line)))
        tail = log.read(size - tail_start)
        if not _is_repeated_entry(line, tail):
            # A power failure may have cut the last line.
            separator = b"" if tail[-1:] in (b"", b"\n") else b"\n"
            log.write(separator + line + b"\n")
            log.flush()
            os.fsync(descriptor)


def _is_repeated_entry(line: bytes, tail: bytes) -> bool:
    """Return whether a new audit log line repeats the latest entry of the same run.

    `tail` holds the last bytes of the log file. Timestamps are ignored.
    """
    _, run, rest = line.split(b",", 2)
    entries = (earlier.split(b",", 2) for earlier in reversed(tail.splitlines()))
    return next((entry[2:] == [rest] for entry in entries if entry[1:2] == [run]), False)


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
    refusal = encode_refusal(RUN_MISMATCH, reason)
    return Message(add_site_name_and_version(refusal, str(site)), reply_to=message)
