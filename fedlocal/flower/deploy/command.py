"""`fedlocal-deploy`: set up and run a SuperLink and SuperNodes on a user's machines."""

import argparse
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic

from fedlocal.flower.deploy import checks, folders, membership_commands
from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.allow.rules import NO_RULES, load_rules
from fedlocal.flower.deploy.arguments import parse
from fedlocal.flower.deploy.constraints import format_constraints
from fedlocal.flower.deploy.demo import run_demo
from fedlocal.flower.deploy.describe import describe
from fedlocal.flower.deploy.doctor import examine
from fedlocal.flower.deploy.machine_settings import (
    Value,
    choose_node_folders,
    load_node,
    load_port,
    make_paths_absolute,
)
from fedlocal.flower.deploy.processes import Program, supervise
from fedlocal.flower.deploy.submissions import load_submissions
from fedlocal.flower.isolation import free_port
from fedlocal.utils.escaping import visible
from fedlocal.utils.folder_lock import lock_folder
from fedlocal.utils.systems import is_windows

# A SuperLink that exits within this time has failed to start, and is not restarted.
_STARTING_SECONDS = 30.0
_NEED_LINUX = ("demo", "superlink", "supernode", "run")
_ENDED = (
    "The program exited unexpectedly. `fedlocal-deploy doctor {folder}` looks for the reason."
    " Code 2004 means that the node's key was revoked or never admitted, or that another running"
    " node uses it; ask the coordinator."
)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; exit with code 2 for user errors, 1 if a check or a program failed."""
    options = parse(arguments)
    commands = {
        "demo": run_demo,
        "init": _init,
        "freeze": _print_constraints,
        "renew": _renew,
        "request": membership_commands.request,
        "admit": membership_commands.admit,
        "revoke": membership_commands.revoke,
        "pin": membership_commands.pin,
        "hash": _hash,
        "superlink": _superlink,
        "supernode": _supernode,
        "describe": describe,
        "doctor": _doctor,
    }
    try:
        if is_windows() and options.command in _NEED_LINUX:
            raise ValueError(f"{options.command} needs Linux; on Windows run it in WSL 2")
        sys.exit(commands.get(options.command, _operate)(options))
    except (ValueError, OSError) as error:
        print(f"fedlocal-deploy: {visible(str(error))}", file=sys.stderr)
        sys.exit(1 if isinstance(error, ChildProcessError) else 2)


def _init(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy init`: create the machines' folders, and print the next steps."""
    folder: Path = options.folder
    names = options.names or []
    count = len(names) or options.nodes
    folders.create_deployment(folder, options.host, count, options.port, options.days, names)
    shown = visible(str(folder))
    first = names[0] if names else "0"
    if count is None:
        print(
            "each site runs\n    fedlocal-deploy request NAME\n"
            f"{shown}/superlink goes to {options.host[0]}, which then runs\n"
            "    fedlocal-deploy admit superlink REQUEST...\n"
            f"{shown}/ca.key stays here; it is needed again to renew."
        )
        return 0
    print(
        f"{shown}/superlink goes to {options.host[0]}, which then runs\n"
        f"    fedlocal-deploy superlink superlink\n"
        f"{shown}/nodes/{first} and so on go to one machine each, which then runs\n"
        f"    fedlocal-deploy supernode {first}\n"
        f"{shown}/ca.key stays here; it is needed again to renew."
    )
    return 0


def _print_constraints(_options: argparse.Namespace) -> int:
    print(format_constraints(), end="")
    return 0


def _renew(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy renew`: replace the SuperLink's certificate and key."""
    superlink = folders.renew(options.folder, options.host, options.days)
    print(
        f"{visible(str(superlink))}/server.crt and server.key are new; copy both to the"
        " SuperLink's machine and start the SuperLink again. The nodes need no change."
    )
    return 0


def _hash(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy hash`: print the hash by which a site allows an app."""
    from fedlocal.flower.deploy.allow.app_hash import app_hash

    app: Path | None = options.app
    if app is not None and (not app.is_dir() or (app / folders.NODE_KEY).exists()):
        raise ValueError(
            f"{app} is not an app's folder; for runs without --app, give no folder, and for a .fab"
            " file use sha256sum"
        )
    print(app_hash(app))
    return 0


def _superlink(options: argparse.Namespace) -> int:
    """Run the SuperLink and its run manager; restart both after a crash during an active run."""
    folder: Path = options.folder
    port = options.port or load_port(folder)
    listen = options.listen or ("127.0.0.1" if folders.is_local(folder) else "0.0.0.0")
    if not folders.public_keys(folder) and not options.insecure:
        raise ValueError(
            f"no public keys {folder}/nodes/*.pub; the SuperLink would reject every SuperNode."
            " `fedlocal-deploy admit` adds sites"
        )

    def start() -> int:
        program = programs.superlink_program(
            folder, port, listen, insecure=options.insecure, is_open=options.open
        )
        # Sites may have been admitted or revoked since the last start.
        register = programs.register_program(folder, port, listen, folders.public_keys(folder))
        return _run(folder, program, None if options.insecure else register, options.dry_run)

    command = shlex.join(["fedlocal-deploy", "run", str(folder), "--folder", "DIR", "SETTINGS"])
    print(visible(f"start runs here with: {command}"))
    if options.dry_run:
        return start()
    from fedlocal.flower.deploy.manager import managed

    programs.write_connection(folder, port, listen, insecure=options.insecure)
    while True:
        began = monotonic()
        with managed(folder):
            code = start()
        has_active_run = any(submission.is_active for submission in load_submissions(folder))
        if not code or not has_active_run or monotonic() - began < _STARTING_SECONDS:
            return code
        print("the SuperLink starts again for its unfinished run", file=sys.stderr, flush=True)


def _supernode(options: argparse.Namespace) -> int:
    """Run a SuperNode with the settings of node.toml and the flags; return the exit code."""
    folder: Path = options.folder
    if options.stock:
        print("--stock has no effect: every SuperNode is Flower's own", file=sys.stderr)
    settings = load_node(folder)
    config = {**settings.node_config, **_read_node_flags(options)}
    config = {**config, **{k: v for k, v in choose_node_folders(folder).items() if k not in config}}
    checks.partition(config)
    settings = replace(
        settings, superlink=options.superlink or settings.superlink, node_config=config
    )
    print(f"rules of this site: {load_rules(folder) or NO_RULES}")
    port = options.port or free_port()
    program = programs.supernode_program(folder, settings, port, insecure=options.insecure)
    with ExitStack() as stack:
        # The lock only informs `status` and `doctor`; the folder may be read-only, or shared.
        with suppress(OSError):
            stack.enter_context(lock_folder(folder))
        return _run(folder, program, None, options.dry_run)


def _operate(options: argparse.Namespace) -> int:
    """Run the `status`, `stop` or `run` command."""
    # Flower's client takes a second to import, which the other commands need not wait for.
    from fedlocal.flower.deploy import run_commands

    if options.command == "status":
        return run_commands.status(options.superlink, options.json)
    if options.command == "stop":
        return run_commands.stop(options.superlink, options.folder)
    return run_commands.run(
        options.superlink, options.folder, options.overrides, options.app, options.detach
    )


def _doctor(options: argparse.Namespace) -> int:
    """Print the diagnostic checks of a folder; return 1 if any has failed, otherwise 0."""
    results = examine(options.folder, insecure=options.insecure)
    for check in results:
        print(visible(str(check)))
    num_failed = sum(not check.ok for check in results)
    print(f"{len(results)} checks, {num_failed or 'none'} failed")
    return 1 if num_failed else 0


def _run(folder: Path, program: Program, helper: Program | None, dry_run: bool) -> int:
    """Print the commands of a program and its helper, and run them unless `dry_run`."""
    for one in (program, helper):
        if one is not None:
            print(programs.shown(one), flush=True)
    if dry_run:
        return 0
    code = supervise(program, helper)
    if code:
        print(visible(_ENDED.format(folder=folder)), file=sys.stderr)
    return code


def _read_node_flags(options: argparse.Namespace) -> dict[str, Value]:
    """Return the node settings given by flags, which override the settings in the folder."""
    flags: dict[str, Value | None] = {
        "partition-id": options.partition_id,
        "num-partitions": options.num_partitions,
        "data": options.data,
        "state": options.state,
    }
    set_flags = {key: value for key, value in flags.items() if value is not None}
    return make_paths_absolute(set_flags | dict(options.set), Path.cwd())


if __name__ == "__main__":
    main()
