"""Decide whether a task may run under a site's rules. Nothing of the app is written or imported."""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from fedlocal.flower.app_bundle import CLIENT_APP
from fedlocal.flower.deploy import submitted_app
from fedlocal.flower.deploy.allow.bundle import Bundle
from fedlocal.flower.deploy.allow.literals import (
    ParsedOverride,
    build_override_refusal,
    parse_literal_overrides,
)
from fedlocal.flower.deploy.allow.overrides import check_overrides
from fedlocal.flower.deploy.allow.rules import NotAllowed, SiteAllowlist
from fedlocal.flower.limits.settings import Limits
from fedlocal.utils.flat_config import flatten

CLIENT_TASK = "flwr-clientapp"
SECURE_AGGREGATION_KEY = "runtime.secure_aggregation"
# Keys of the run configuration that name no file of a node.
_SERVER_KEYS = *submitted_app.RUN_CONFIG_KEYS, "sweep"
# Keys that give simulated nodes their folders.
_SIMULATION_KEYS = "nodes", "keys", "fedlocal-warnings"
_FILES_OF_EVERY_APP = {submitted_app.PYPROJECT, ".info/CONTENT"}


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


def check_task_allowed(task: Task, rules: SiteAllowlist) -> None:
    """Raise NotAllowed unless the site's allowlist permits the app and settings of a server task.

    This checks the app's hash, Flower's run configuration, the Hydra overrides and any requirement
    of secure aggregation, without importing the app.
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
    _check_app_enforces_limits(task.bundle, rules.limits)
    _check_run_config(task, rules)
    settings = parse_literal_overrides(task.overrides or "")
    check_overrides(settings, rules.settings, task.bundle.files)
    if rules.secure_aggregation:
        _require_secure_aggregation(task.bundle, settings)


def _check_app_enforces_limits(bundle: Bundle, limits: Limits) -> None:
    """Raise NotAllowed if the app could bypass the site's limits or its privacy budget.

    Only fedlocal's own ClientApp enforces these privacy limits. With a budget, the app may not
    contain custom code either.
    """
    if (keys := limits.list_active_keys()) and bundle.client_app != CLIENT_APP:
        raise NotAllowed(keys[0], f"only the ClientApp {CLIENT_APP} enforces this rule")
    if limits.epsilon and bundle.files.keys() - _FILES_OF_EVERY_APP:
        raise NotAllowed("epsilon", "a budget admits only built-in components; run without --app")


def _check_run_config(task: Task, rules: SiteAllowlist) -> None:
    """Raise NotAllowed for an entry of Flower's run configuration that the rules do not accept."""
    # The hash covers the defaults.
    defaults = flatten(task.bundle.app.get("config", {}))
    for key, value in task.run_config.items():
        text = f"{key}={str(value).lower() if isinstance(value, bool) else value}"
        is_listed = key in _SERVER_KEYS or not rules.settings.isdisjoint((key, text))
        if key in _SIMULATION_KEYS or not (is_listed or value == defaults.get(key)):
            raise build_override_refusal(text, "is not accepted in the run configuration")


def _require_secure_aggregation(bundle: Bundle, settings: Sequence[ParsedOverride]) -> None:
    """Raise NotAllowed unless the run uses secure aggregation with fedlocal's ClientApp."""
    # Another ClientApp could ignore the setting.
    if bundle.client_app != CLIENT_APP:
        raise NotAllowed("secure_aggregation", f"only the ClientApp {CLIENT_APP} masks its replies")
    if {setting.key: setting.value for setting in settings}.get(SECURE_AGGREGATION_KEY) is not True:
        raise NotAllowed("secure_aggregation", f"the run needs {SECURE_AGGREGATION_KEY}=true")
