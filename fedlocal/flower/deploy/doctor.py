"""Check the server's and the nodes' setup before a run."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from fedlocal.flower.deploy import checks, folders
from fedlocal.flower.deploy import checks as network_checks
from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.allow.rules import NO_RULES, SiteAllowlist, load_site_allowlist
from fedlocal.flower.deploy.machine_settings import (
    NODE_SETTINGS,
    SUPERLINK_SETTINGS,
    NodeSettings,
    load_node_settings,
    load_port,
)
from fedlocal.flower.deploy.status import (
    RunningServiceInfo,
    find_superlink,
    find_supernode,
    format_restart_advice,
)
from fedlocal.flower.host.software import CONSTRAINTS, check_versions, get_software_versions
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.protocol.roster import ROSTER, load_roster
from fedlocal.utils.machine.systems import is_windows


@dataclass(frozen=True)
class CheckResult:
    """The result of one setup check of `fedlocal-deploy doctor`.

    Attributes:
        name: What was checked, such as "certificate".
        ok: Whether the check passed.
        text: What the check found. After a failure, the text also says how to fix the problem.
    """

    name: str
    ok: bool
    text: str

    def __str__(self) -> str:
        return f"{'ok  ' if self.ok else 'FAIL'}  {self.name}: {self.text}"


class CheckWarning(CheckResult):
    """A check result that is shown as a warning, and does not prevent a run."""

    def __str__(self) -> str:
        return f"warn  {self.name}: {self.text}"


def diagnose_folder(folder: Path, insecure: bool = False) -> list[CheckResult]:
    """Run all setup checks that apply to a deployment folder, and return their results.

    For a SuperLink, these cover the installation, certificates and port. For a SuperNode, they
    cover the installation, keys, local data, site rules and connection to the SuperLink. For a
    whole deployment, they cover the files of every machine.

    `insecure` skips the checks of encryption and authentication.

    Raises:
        FileNotFoundError: The folder is none of these.
    """
    if (folder / SUPERLINK_SETTINGS).exists():
        return _check_superlink(folder, insecure)
    if (folder / NODE_SETTINGS).exists():
        return _check_node(folder, insecure)
    if folders.list_node_folders(folder) or (folder / folders.CA_KEY).exists():
        return _check_deployment(folder)
    raise FileNotFoundError(
        f"{folder} holds neither {SUPERLINK_SETTINGS} nor {NODE_SETTINGS} nor nodes/*/"
        f"{NODE_SETTINGS}; `fedlocal-deploy init DIR` makes such folders"
    )


def _check_superlink(folder: Path, insecure: bool) -> list[CheckResult]:
    """Check a SuperLink's installation, process, port and, unless `insecure`, its keys."""
    ca = None if insecure else folder / folders.CA_CERT
    results = [_run_check("programs", _check_installation), *_check_pinned_package_versions(folder)]
    results += _check_service_code_is_current(find_superlink(folder))
    if not insecure:
        results += _check_superlink_files(folder)
    port = _run_check("port", lambda: checks.check_port_usable_by_superlink(load_port(folder), ca))
    return [*results, port]


def _check_superlink_files(folder: Path) -> list[CheckResult]:
    """Check the certificates, the private key and the nodes' keys in a SuperLink's folder."""
    return [
        _run_check("authority", lambda: checks.check_ca_certificate(folder / folders.CA_CERT)),
        _run_check("certificate", lambda: checks.check_server_certificate(folder)),
        _run_check(
            "private key", lambda: checks.check_key_permissions(folder / folders.SERVER_KEY)
        ),
        _run_check("nodes' keys", lambda: checks.check_public_keys(folder)),
    ]


def _check_node(folder: Path, insecure: bool) -> list[CheckResult]:
    """Check a SuperNode's installation, keys, settings, data, site rules and connection.

    With `insecure`, the certificates and keys are not checked, and the connection uses no TLS.
    """
    try:
        settings = load_node_settings(folder)
        rules = load_site_allowlist(folder)
    except ValueError as error:
        text = " ".join([str(error), *getattr(error, "__notes__", ())])
        return [CheckResult("settings", False, text)]
    ca = None if insecure else folder / folders.CA_CERT
    return [
        _run_check("programs", _check_installation),
        *_check_pinned_package_versions(folder),
        *_check_service_code_is_current(find_supernode(folder)),
        *([] if insecure else _check_node_files(folder)),
        *_check_node_settings(settings, bool(rules and rules.limits.preparation)),
        CheckResult("rules", True, str(rules)) if rules else CheckWarning("rules", True, NO_RULES),
        *([] if rules is None else _check_privacy_limits(rules, settings)),
        *_check_connection(settings.superlink, ca),
    ]


def _check_pinned_package_versions(folder: Path) -> list[CheckResult]:
    """Compare the installed package versions with the pins in the folder's constraints.txt.

    A mismatch is only a warning. The list is empty if the folder has no such file.
    """
    if not (folder / CONSTRAINTS).exists():
        return []
    is_coordinator = (folder / SUPERLINK_SETTINGS).exists()
    result = _run_check("versions", lambda: check_versions(folder / CONSTRAINTS, is_coordinator))
    return [result if result.ok else CheckWarning(result.name, True, result.text)]


def _check_service_code_is_current(service: RunningServiceInfo | None) -> list[CheckResult]:
    """Check that a running SuperLink or SuperNode uses the currently installed fedlocal code.

    The list is empty if `service` is None, which means that nothing is running.
    """
    if service is None:
        return []
    running = f"the {service.name} runs fedlocal {service.version or 'of an unknown version'}"
    return [
        CheckResult("service", not service.is_outdated, format_restart_advice(service) or running)
    ]


def _check_privacy_limits(rules: SiteAllowlist, settings: NodeSettings) -> list[CheckResult]:
    """Check the privacy limits that a site sets in the [allow] section of its node.toml.

    The site's mandatory preprocessing file and its privacy budget must be usable, if they are set.
    A site without a budget gets a warning for each limit that it has left unset.
    """
    limits = rules.limits
    results: list[CheckResult] = []
    if limits.preparation:
        results.append(_run_check("preparation", lambda: _describe_pinned_preprocessing(limits)))
    if limits.epsilon:
        return [*results, _run_check("budget", lambda: _describe_spent_budget(limits))]
    risks = {
        "epsilon": "nothing bounds what runs reveal about a single row",
        "least_rows": "a score or a loss may be that of one row",
        "require": "the coordinator chooses the batch size and the steps",
        "preparation": "two runs with different preprocessing can reveal a row",
    }
    if (data := settings.node_config.get("data")) and not _has_table_suffix(str(data)):
        # Both rules need a table, but the risk remains.
        del risks["preparation"]
        risk = risks.pop("epsilon")
        results.append(CheckWarning("privacy", True, f"only tables can have a budget, so {risk}"))
    if rules.secure_aggregation:
        risks["fixed_weights"] = "two runs with different weights can reveal this site's update"
    unset = (key for key in risks if key not in limits.list_active_keys())
    return results + [
        CheckWarning(f"allow.{key}", True, f"not set, so {risks[key]}") for key in unset
    ]


def _has_table_suffix(path: str) -> bool:
    """Return whether a path has the suffix of a tabular file format."""
    # This imports torch.
    from fedlocal.data.tables.sheets import SUFFIXES

    return path.lower().endswith(SUFFIXES)


def _describe_pinned_preprocessing(limits: Limits) -> str:
    """Return a line with the path and target column of the file of `allow.preparation`."""
    # This imports torch.
    from fedlocal.flower.limits.required_settings import read_pinned_preprocessing

    target = read_pinned_preprocessing(limits).require_target()
    return f"{limits.preparation}, with the target {target.name}"


def _describe_spent_budget(limits: Limits) -> str:
    """Return a line that says how much of its differential privacy budget the site has spent."""
    from fedlocal.flower.limits.budget import describe_spent_privacy_budget
    from fedlocal.rounds.privacy_accounting import check_accountant_installed

    if is_windows():
        raise ValueError("a node needs Linux; on Windows run it in WSL 2")
    check_accountant_installed()
    return describe_spent_privacy_budget(limits)


def _check_node_files(folder: Path) -> list[CheckResult]:
    """Check the CA certificate, private key and list of sites (if any) in a node's folder."""
    roster_check = _run_check("roster", lambda: load_roster(folder / ROSTER).fingerprint)
    return [
        *([roster_check] if (folder / ROSTER).exists() else []),
        _run_check("authority", lambda: checks.check_ca_certificate(folder / folders.CA_CERT)),
        _run_check("private key", lambda: checks.check_key_permissions(folder / folders.NODE_KEY)),
        _run_check("key", lambda: checks.check_node_key(folder)),
    ]


def _check_node_settings(
    settings: NodeSettings, has_pinned_preprocessing: bool
) -> list[CheckResult]:
    """Check a node's partition id, config keys, local data and state folder.

    `has_pinned_preprocessing` says whether the site prescribes a preprocessing file for all runs.
    """
    config = settings.node_config
    results = [
        _run_check("partition", lambda: checks.check_partition_id(config)),
        _run_check("keys", lambda: checks.check_config_key_spelling(config)),
        _run_check("data", lambda: checks.check_local_data(config, has_pinned_preprocessing)),
    ]
    if "state" in config:
        results.append(_run_check("state", lambda: checks.check_state_folder(config)))
    return results


def _check_connection(superlink_address: str, ca: Path | None) -> list[CheckResult]:
    """Check that the SuperLink is reachable, and that its software and clock match this machine's.

    The remaining checks are skipped if the SuperLink cannot be reached or queried.

    `ca` is the CA certificate with which to verify the SuperLink; None for no TLS.
    """
    reached = _run_check(
        "reach", lambda: network_checks.check_reachable(superlink_address, ca is not None)
    )
    if not reached.ok:
        return [reached]
    try:
        info = network_checks.fetch_superlink_info(superlink_address, ca)
    except (OSError, ValueError) as error:
        return [reached, CheckResult("SuperLink", False, str(error))]
    encrypted = "not encrypted" if ca is None else "encrypted, with this deployment's certificate"
    return [
        reached,
        CheckResult("SuperLink", True, encrypted),
        _run_check("software", lambda: network_checks.check_same_software(info)),
        _run_check("clock", lambda: network_checks.check_clock_skew(info)),
    ]


def _check_deployment(folder: Path) -> list[CheckResult]:
    """Check all machines' folders within the folder that `fedlocal-deploy init` created."""
    superlink = folder / folders.SUPERLINK
    nodes = folders.list_node_folders(folder)
    results = [
        _run_check(
            "authority's key", lambda: checks.check_key_permissions(folder / folders.CA_KEY)
        ),
        *_check_superlink_files(superlink),
        *_check_pinned_package_versions(superlink),
        *_check_service_code_is_current(find_superlink(superlink)),
    ]
    # With a roster, the server assigns the partitions.
    if nodes and not (superlink / ROSTER).exists():
        # The files are read lazily, so that an invalid one only fails this check.
        settings = map(load_node_settings, nodes)
        results.append(
            _run_check("partitions", lambda: checks.check_unique_partitions([*settings]))
        )
    for node in nodes:
        results.append(_run_check(f"node {node.name} name", partial(_check_host, superlink, node)))
        node_results = [
            *_check_node_files(node),
            *_check_service_code_is_current(find_supernode(node)),
        ]
        results += [CheckResult(f"node {node.name} {c.name}", c.ok, c.text) for c in node_results]
    return results


def _check_host(superlink_folder: Path, node_folder: Path) -> str:
    """Check that the SuperLink's certificate covers the host name that a node uses."""
    return checks.check_certificate_host(superlink_folder, load_node_settings(node_folder))


def _check_installation() -> str:
    """Check that Flower's programs and the required packages are installed; list the versions."""
    for name in ("flower-superlink", "flower-supernode", "flwr"):
        programs.find_flower_program(name)
    versions = get_software_versions()
    missing = [name for name, version in versions.items() if version == "not installed"]
    if missing:
        raise ValueError(
            f"not installed here: {', '.join(missing)}; run `uv pip install .` in fedlocal's clone"
        )
    return ", ".join(f"{name} {version}" for name, version in versions.items())


def _run_check(name: str, check: Callable[[], str]) -> CheckResult:
    """Call `check`, and wrap its outcome in a result with this name.

    The check passes by returning a description, and fails by raising ValueError or OSError.
    """
    try:
        return CheckResult(name, True, check())
    except (ValueError, OSError) as error:
        return CheckResult(name, False, str(error))
