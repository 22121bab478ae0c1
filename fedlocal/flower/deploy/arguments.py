"""The commands and flags of `fedlocal-deploy`."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fedlocal.flower.deploy.describe import add_arguments
from fedlocal.flower.deploy.machine_settings import ConfigValue
from fedlocal.flower.deploy.superlink_and_supernode import LISTEN_ADDRESSES

_CERTIFICATE_DAYS = 365


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the `fedlocal-deploy` command line (`sys.argv` for None); exit if it is invalid.

    The result's attribute `command` names the subcommand.
    """
    parser = argparse.ArgumentParser(
        prog="fedlocal-deploy",
        description="Run federated learning on your own machines, with TLS and authentication.",
    )
    commands = parser.add_subparsers(
        required=True, metavar="COMMAND", dest="command", parser_class=_SubcommandParser
    )

    _add_demo_command(commands)
    init = commands.add_parser(
        "init", help="create keys and certificates, in one folder per machine"
    )
    init.add_argument(
        "folder", type=Path, metavar="DIR", help="folder to create; it must be new or empty"
    )
    init.add_argument(
        "--host",
        nargs="+",
        required=True,
        help="host names and IP addresses of the SuperLink's machine",
    )
    sites = init.add_mutually_exclusive_group()
    sites.add_argument(
        "--names",
        nargs="+",
        metavar="NAME",
        help="name of each site; without --names and --nodes, the sites make their own keys",
    )
    sites.add_argument("--nodes", type=int, help="number of sites, which are named 0, 1, ...")
    init.add_argument(
        "--port",
        type=_parse_port,
        default=8000,
        help="port of the SuperLink (default: %(default)s)",
    )
    init.add_argument(
        "--days",
        type=int,
        default=_CERTIFICATE_DAYS,
        help="validity of the SuperLink's certificate in days (default: %(default)s)",
    )

    renew = commands.add_parser("renew", help="create a new certificate and key for the SuperLink")
    renew.add_argument(
        "folder", type=Path, metavar="DIR", help="the folder that init created, with ca.key"
    )
    renew.add_argument(
        "--host",
        nargs="+",
        help="host names and IP addresses (default: those of the old certificate)",
    )
    renew.add_argument(
        "--days",
        type=int,
        default=_CERTIFICATE_DAYS,
        help="validity of the new certificate in days (default: %(default)s)",
    )

    commands.add_parser("freeze", help="print this machine's versions, for constraints.txt")
    _add_membership_commands(commands)
    hash_command = commands.add_parser("hash", help="print an app's hash, for [allow] in node.toml")
    hash_command.add_argument(
        "app", type=Path, nargs="?", metavar="APP", help="the folder of `run --app`, if any"
    )

    link = commands.add_parser("superlink", help="run the SuperLink and register the nodes' keys")
    link.add_argument(
        "folder", type=Path, metavar="DIR", help="the folder superlink/ that init created"
    )
    link.add_argument("--port", type=_parse_port, help="overrides the port in superlink.toml")
    link.add_argument(
        "--listen",
        choices=LISTEN_ADDRESSES,
        help="address to listen on (default: 0.0.0.0, all interfaces; 127.0.0.1 if init was given"
        " only loopback hosts)",
    )
    link.add_argument(
        "--open",
        action="store_true",
        help="let other machines start runs and add nodes too; Flower does not authenticate these"
        " requests",
    )
    _add_service_flags(link)

    node = commands.add_parser("supernode", help="run a SuperNode")
    node.add_argument(
        "folder",
        type=Path,
        metavar="DIR",
        help="the site's folder, which init or request created",
    )
    node.add_argument(
        "--superlink",
        metavar="HOST:PORT",
        help="address of the SuperLink; this flag and the following flags override node.toml",
    )
    node.add_argument(
        "--partition-id", type=int, help="index of this node's data partition, from 0"
    )
    node.add_argument("--num-partitions", type=int, help="total number of data partitions")
    node.add_argument(
        "--data", help="this machine's local data: a table, a .npz file or a folder of images"
    )
    node.add_argument("--state", help="folder for the client state that must survive a restart")
    node.add_argument(
        "--set",
        type=_parse_setting,
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="add an entry to the app's node config (repeatable)",
    )
    node.add_argument(
        "--port",
        type=_parse_port,
        help="port of the SuperNode's local interface (default: a free port)",
    )
    _add_service_flags(node)

    submit = commands.add_parser("run", help="start or resume a run, and show its progress")
    status = commands.add_parser("status", help="show the runs and the sites, or one node")
    stop = commands.add_parser("stop", help="end runs after their current round")
    status.add_argument(
        "superlink", type=Path, metavar="DIR", help="folder of the SuperLink or a node"
    )
    stop.add_argument("--folder", type=Path, help="folder of the run to end (default: all runs)")
    for command in (submit, stop):
        command.add_argument("superlink", type=Path, metavar="DIR", help="the SuperLink's folder")
    submit.add_argument(
        "overrides", nargs="*", metavar="KEY=VALUE", help="settings, as for the command fedlocal"
    )
    submit.add_argument(
        "--folder", type=Path, help="folder of the run (default: a new folder under outputs/)"
    )
    submit.add_argument("--app", type=Path, help="folder with your own code, for all machines")
    submit.add_argument("--detach", action="store_true", help="return once the run is submitted")
    status.add_argument("--json", action="store_true", help="print JSON")

    describe = commands.add_parser(
        "describe",
        help="create columns.json, so that all nodes preprocess their tables identically",
    )
    add_arguments(describe)

    doctor = commands.add_parser("doctor", help="check a folder, its data and the SuperLink")
    doctor.add_argument(
        "folder",
        type=Path,
        metavar="DIR",
        help="the folder that init created, or one machine's folder from it",
    )
    doctor.add_argument(
        "--insecure",
        action="store_true",
        help="skip the checks of TLS and authentication, for programs started with --insecure",
    )
    return parser.parse_args(arguments)


class _SubcommandParser(argparse.ArgumentParser):
    """Subcommand parser that accepts KEY=VALUE overrides both before and after its flags."""

    def parse_known_args(self, *args: Any, **kwargs: Any) -> Any:
        options, rest = super().parse_known_args(*args, **kwargs)
        if "overrides" not in options or any(word.startswith("-") for word in rest):
            return options, rest
        options.overrides += rest
        return options, []


def _parse_setting(text: str) -> tuple[str, ConfigValue]:
    """Parse KEY=VALUE, with the value as a bool, int, float or string."""
    key, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not KEY=VALUE")
    if value in ("true", "false"):
        return key, value == "true"
    for kind in (int, float):
        try:
            return key, kind(value)
        except ValueError:
            continue
    return key, value


def _parse_port(text: str) -> int:
    if not text.isdigit() or not 1 <= int(text) <= 65535:
        raise argparse.ArgumentTypeError(f"a port must be 1 to 65535, got {text}")
    return int(text)


def _add_demo_command(commands: Any) -> None:
    """Add the `demo` subcommand to the argparse subparsers `commands`."""
    demo = commands.add_parser("demo", help="try a deployment with three sites on this machine")
    demo.add_argument(
        "--data",
        type=Path,
        nargs=3,
        metavar="TABLE",
        help="one table for each site (default: generated tables)",
    )
    demo.add_argument(
        "--target", metavar="COLUMN", help="column of --data to predict (default: as for describe)"
    )
    demo.add_argument(
        "--folder", type=Path, help="new or empty folder for all files (default: under outputs/)"
    )


def _add_membership_commands(commands: Any) -> None:
    """Add the subcommands that enroll and remove sites: `request`, `admit`, `revoke` and `pin`."""
    request = commands.add_parser("request", help="at a site: create its key and a public request")
    request.add_argument("folder", type=Path, metavar="DIR", help="the site's folder to create")
    request.add_argument("--name", help="the site's name (default: the folder's name)")

    admit = commands.add_parser("admit", help="register sites, and write the roster of all sites")
    revoke = commands.add_parser("revoke", help="remove sites, and write the roster of the others")
    for command in (admit, revoke):
        command.add_argument("superlink", type=Path, metavar="DIR", help="the SuperLink's folder")
    admit.add_argument("requests", type=Path, nargs="*", metavar="REQUEST", help="a site's request")
    revoke.add_argument("names", nargs="+", metavar="NAME", help="a site's name")

    pin = commands.add_parser("pin", help="at a site: store the roster, and print its fingerprint")
    pin.add_argument("folder", type=Path, metavar="DIR", help="the site's folder")
    pin.add_argument(
        "roster",
        type=Path,
        nargs="?",
        help="the coordinator's answer (default: show the pinned roster)",
    )


def _add_service_flags(parser: argparse.ArgumentParser) -> None:
    """Add `--insecure` and `--dry-run`, which the `superlink` and `supernode` commands share."""
    parser.add_argument(
        "--insecure", action="store_true", help="disable TLS encryption and node authentication"
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="print the command without starting it"
    )
