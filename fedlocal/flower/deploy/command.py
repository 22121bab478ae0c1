"""`fedlocal-deploy`: set up and run a SuperLink and SuperNodes on a user's machines."""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedlocal.flower.deploy import checks, folders
from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.describe import add_arguments, describe
from fedlocal.flower.deploy.doctor import examine
from fedlocal.flower.deploy.machine_settings import (
    Value,
    absolute_paths,
    load_node,
    load_port,
    own_folders,
)
from fedlocal.flower.deploy.processes import Program, supervise
from fedlocal.flower.isolation import free_port
from fedlocal.utils.escaping import visible

_DAYS = 365
_ENDED = (
    "The program exited unexpectedly. `fedlocal-deploy doctor {folder}` looks for the reason. If"
    " all checks pass, wait: after a node or its SuperLink was killed, the node can reconnect"
    " after one minute."
)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; exit with code 2 for user errors, 1 if a check or a program failed."""
    options = _parser().parse_args(arguments)
    try:
        sys.exit(options.run(options))
    except (ValueError, OSError) as error:
        print(f"fedlocal-deploy: {visible(str(error))}", file=sys.stderr)
        sys.exit(2)


def _init(options: argparse.Namespace) -> int:
    folder: Path = options.folder
    folders.create_deployment(folder, options.host, options.nodes, options.port, options.days)
    shown = visible(str(folder))
    print(
        f"{shown}/superlink goes to {options.host[0]}, which then runs\n"
        f"    fedlocal-deploy superlink superlink\n"
        f"{shown}/nodes/0 and so on go to one machine each, which then runs\n"
        f"    fedlocal-deploy supernode 0\n"
        f"{shown}/ca.key stays here; it is needed again to renew."
    )
    return 0


def _renew(options: argparse.Namespace) -> int:
    superlink = folders.renew(options.folder, options.host, options.days)
    print(
        f"{visible(str(superlink))}/server.crt and server.key are new; copy both to the"
        " SuperLink's machine and start the SuperLink again. The nodes need no change."
    )
    return 0


def _superlink(options: argparse.Namespace) -> int:
    folder: Path = options.folder
    port = options.port or load_port(folder)
    listen = options.listen or ("127.0.0.1" if folders.is_local(folder) else "0.0.0.0")
    program = programs.superlink_program(
        folder, port, listen, insecure=options.insecure, is_open=options.open
    )
    keys = folders.public_keys(folder)
    if not keys and not options.insecure:
        raise ValueError(
            f"no public keys {folder}/nodes/*.pub; the SuperLink would reject every SuperNode"
        )
    register = None
    if not options.insecure:
        register = programs.register_program(folder, port, listen, keys)
    if not options.dry_run:
        programs.write_connection(folder, port, listen, insecure=options.insecure)
    home = programs.home_of(folder)
    command = f"FLWR_HOME={home} flwr run APP {programs.CONNECTION} --stream"
    print(visible(f"start runs here with: {command}"))
    return _run(folder, program, register, options.dry_run)


def _supernode(options: argparse.Namespace) -> int:
    folder: Path = options.folder
    if options.stock:
        print("--stock has no effect: every SuperNode is Flower's own", file=sys.stderr)
    settings = load_node(folder)
    config = {**settings.node_config, **_node_config(options)}
    config = {**config, **{k: v for k, v in own_folders(folder).items() if k not in config}}
    checks.partition(config)
    settings = replace(
        settings, superlink=options.superlink or settings.superlink, node_config=config
    )
    port = options.port or free_port()
    program = programs.supernode_program(folder, settings, port, insecure=options.insecure)
    return _run(folder, program, None, options.dry_run)


def _doctor(options: argparse.Namespace) -> int:
    checks = examine(options.folder, insecure=options.insecure)
    for check in checks:
        print(visible(str(check)))
    bad = sum(not check.ok for check in checks)
    print(f"{len(checks)} checks, {bad or 'none'} failed")
    return 1 if bad else 0


def _run(folder: Path, program: Program, beside: Program | None, dry_run: bool) -> int:
    for one in (program, beside):
        if one is not None:
            print(programs.shown(one), flush=True)
    if dry_run:
        return 0
    code = supervise(program, beside)
    if code:
        print(visible(_ENDED.format(folder=folder)), file=sys.stderr)
    return code


def _node_config(options: argparse.Namespace) -> dict[str, Value]:
    """Return the node settings given by flags, which override the settings in the folder."""
    flags: dict[str, Value | None] = {
        "partition-id": options.partition_id,
        "num-partitions": options.num_partitions,
        "data": options.data,
        "state": options.state,
    }
    given = {key: value for key, value in flags.items() if value is not None}
    return absolute_paths(given | dict(options.set), Path.cwd())


def _setting(text: str) -> tuple[str, Value]:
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


def _port(text: str) -> int:
    if not text.isdigit() or not 1 <= int(text) <= 65535:
        raise argparse.ArgumentTypeError(f"a port must be 1 to 65535, got {text}")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="fedlocal-deploy",
        description="Run federated learning on your own machines, with TLS and authentication.",
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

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
    init.add_argument("--nodes", type=int, required=True, help="number of SuperNodes")
    init.add_argument(
        "--port", type=_port, default=8000, help="port of the SuperLink (default: %(default)s)"
    )
    init.add_argument(
        "--days",
        type=int,
        default=_DAYS,
        help="validity of the SuperLink's certificate in days (default: %(default)s)",
    )
    init.set_defaults(run=_init)

    again = commands.add_parser("renew", help="create a new certificate and key for the SuperLink")
    again.add_argument(
        "folder", type=Path, metavar="DIR", help="the folder that init created, with ca.key"
    )
    again.add_argument(
        "--host",
        nargs="+",
        help="host names and IP addresses (default: those of the old certificate)",
    )
    again.add_argument(
        "--days",
        type=int,
        default=_DAYS,
        help="validity of the new certificate in days (default: %(default)s)",
    )
    again.set_defaults(run=_renew)

    link = commands.add_parser("superlink", help="run the SuperLink and register the nodes' keys")
    link.add_argument(
        "folder", type=Path, metavar="DIR", help="the folder superlink/ that init created"
    )
    link.add_argument("--port", type=_port, help="overrides the port in superlink.toml")
    link.add_argument(
        "--listen",
        choices=programs.LISTEN,
        help="address to listen on (default: 0.0.0.0, all interfaces; 127.0.0.1 if init was given"
        " only loopback hosts)",
    )
    link.add_argument(
        "--open",
        action="store_true",
        help="let other machines start runs and add nodes too; Flower does not authenticate these"
        " requests",
    )
    _add_common(link)
    link.set_defaults(run=_superlink)

    node = commands.add_parser("supernode", help="run a SuperNode")
    node.add_argument(
        "folder",
        type=Path,
        metavar="DIR",
        help="the folder nodes/I that init created for this node",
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
        type=_setting,
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="add an entry to the app's node config (repeatable)",
    )
    node.add_argument(
        "--port", type=_port, help="port of the SuperNode's local interface (default: a free port)"
    )
    _add_common(node)
    node.add_argument("--stock", action="store_true", help="has no effect")
    node.set_defaults(run=_supernode)

    told = commands.add_parser(
        "describe",
        help="create columns.json, so that all nodes preprocess their tables identically",
    )
    add_arguments(told)
    told.set_defaults(run=describe)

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
    doctor.set_defaults(run=_doctor)
    return parser


def _add_common(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--insecure", action="store_true", help="disable TLS encryption and node authentication"
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="print the command without starting it"
    )


if __name__ == "__main__":
    main()
