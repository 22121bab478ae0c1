"""`fedlocal-deploy`: set up and run a SuperLink and SuperNodes on a user's machines."""

import argparse
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic

from fedlocal.flower.deploy import checks, folders, membership
from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.allow.rules import NO_RULES, compute_app_hash, load_site_allowlist
from fedlocal.flower.deploy.arguments import parse_arguments
from fedlocal.flower.deploy.demo import run_demo
from fedlocal.flower.deploy.describe import run_describe
from fedlocal.flower.deploy.doctor import diagnose_folder
from fedlocal.flower.deploy.machine_settings import (
    ConfigValue,
    get_default_node_folders,
    load_node_settings,
    load_port,
    make_paths_absolute,
)
from fedlocal.flower.deploy.processes import Program, supervise
from fedlocal.flower.deploy.submissions import load_submissions
from fedlocal.flower.host.isolation import find_free_port
from fedlocal.flower.host.software import format_pip_constraints
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.machine.systems import is_windows
from fedlocal.utils.outputs import escape_unencodable_output
from fedlocal.utils.text import escape_control_characters

# A SuperLink that exits within this time has failed to start, and is not restarted.
_STARTING_SECONDS = 30.0
# On Windows, an app has another hash, and `doctor` finds no modes of files.
_LINUX_COMMANDS = ("demo", "superlink", "supernode", "run", "hash", "doctor")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; exit with code 2 for user errors, 1 if a check or a program failed."""
    escape_unencodable_output()
    options = parse_arguments(arguments)
    commands = {
        "demo": run_demo,
        "init": _init_deployment,
        "freeze": _print_pip_constraints,
        "renew": _renew_certificate,
        "request": membership.run_join_request_command,
        "admit": membership.run_admit_command,
        "revoke": membership.run_revoke_command,
        "pin": membership.run_pin_roster_command,
        "hash": _print_app_hash,
        "superlink": _run_superlink,
        "supernode": _run_supernode,
        "describe": run_describe,
        "doctor": _run_doctor,
    }
    try:
        if is_windows() and options.command in _LINUX_COMMANDS:
            raise ValueError(f"{options.command} needs Linux; on Windows run it in WSL 2")
        sys.exit(commands.get(options.command, _dispatch_status_stop_or_run)(options))
    except (ValueError, OSError) as error:
        print(f"fedlocal-deploy: {escape_control_characters(str(error))}", file=sys.stderr)
        for note in getattr(error, "__notes__", ()):
            print(escape_control_characters(note), file=sys.stderr)
        sys.exit(1 if isinstance(error, ChildProcessError) else 2)


def _init_deployment(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy init`: create the machines' folders, and print the next steps."""
    folder: Path = options.folder
    names = options.names or []
    count = len(names) or options.nodes
    folders.create_deployment(folder, options.host, count, options.port, options.days, names)
    shown = escape_control_characters(str(folder))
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


def _print_pip_constraints(_options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy freeze`: print the installed versions as a pip constraints file."""
    print(format_pip_constraints(), end="")
    return 0


def _renew_certificate(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy renew`: replace the SuperLink's certificate and key."""
    superlink = folders.renew_certificate(options.folder, options.host, options.days)
    print(
        f"{escape_control_characters(str(superlink))}/server.crt and server.key are new; copy both"
        " to the SuperLink's machine and start the SuperLink again. The nodes need no change."
    )
    return 0


def _print_app_hash(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy hash`: print the hash by which a site allows an app."""
    app: Path | None = options.app
    if app is not None and (not app.is_dir() or (app / folders.NODE_KEY).exists()):
        raise ValueError(
            f"{app} is not an app's folder; for runs without --app, give no folder, and for a .fab"
            " file use sha256sum"
        )
    print(compute_app_hash(app))
    return 0


def _run_superlink(options: argparse.Namespace) -> int:
    """Run the SuperLink and its run manager; restart both after a crash during an active run."""
    folder: Path = options.folder
    port = options.port or load_port(folder)
    listen = options.listen or (
        "127.0.0.1" if folders.has_loopback_only_certificate(folder) else "0.0.0.0"
    )
    if not folders.list_public_key_files(folder) and not options.insecure:
        raise ValueError(
            f"no public keys {folder}/nodes/*.pub; the SuperLink would reject every SuperNode."
            " `fedlocal-deploy admit` adds sites"
        )

    def start() -> int:
        program = programs.build_superlink_program(
            folder, port, listen, insecure=options.insecure, allow_remote_control=options.open
        )
        # Sites may have been admitted or revoked since the last start.
        register = programs.build_registration_program(
            folder, port, listen, folders.list_public_key_files(folder)
        )
        return _run_program(
            folder, program, None if options.insecure else register, options.dry_run
        )

    command = shlex.join(["fedlocal-deploy", "run", str(folder), "--folder", "DIR", "SETTINGS"])
    print(escape_control_characters(f"start runs here with: {command}"))
    if options.dry_run:
        return start()
    from fedlocal.flower.deploy.manager import manage_runs_in_background

    programs.write_flower_connection_config(folder, port, listen, insecure=options.insecure)
    while True:
        began = monotonic()
        with manage_runs_in_background(folder):
            code = start()
        has_active_run = any(submission.is_active for submission in load_submissions(folder))
        if not code or not has_active_run or monotonic() - began < _STARTING_SECONDS:
            return code
        print("the SuperLink starts again for its unfinished run", file=sys.stderr, flush=True)


def _run_supernode(options: argparse.Namespace) -> int:
    """Run a SuperNode with the settings of node.toml and the flags; return the exit code."""
    folder: Path = options.folder
    settings = load_node_settings(folder)
    flags: dict[str, ConfigValue | None] = {
        "partition-id": options.partition_id,
        "num-partitions": options.num_partitions,
        "data": options.data,
        "state": options.state,
    }
    given = {key: value for key, value in flags.items() if value is not None} | dict(options.set)
    config = {**settings.node_config, **make_paths_absolute(given, Path.cwd())}
    for key, default in get_default_node_folders(folder).items():
        config.setdefault(key, default)
    checks.check_partition_id(config)
    settings = replace(
        settings, superlink=options.superlink or settings.superlink, node_config=config
    )
    print(f"rules of this site: {load_site_allowlist(folder) or NO_RULES}")
    port = options.port or find_free_port()
    program = programs.build_supernode_program(folder, settings, port, insecure=options.insecure)
    with ExitStack() as stack:
        # The lock only informs `status` and `doctor`; the folder may be read-only, or shared.
        with suppress(OSError):
            stack.enter_context(lock_folder(folder))
        return _run_program(folder, program, None, options.dry_run)


def _dispatch_status_stop_or_run(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy status`, `stop` or `run`, and return the exit code."""
    # Flower's client takes a second to import, which the other commands need not wait for.
    from fedlocal.flower.deploy import run_commands

    if options.command == "status":
        return run_commands.print_status(options.superlink, options.json)
    if options.command == "stop":
        return run_commands.stop_runs(options.superlink, options.folder)
    return run_commands.submit_run(
        options.superlink, options.folder, options.overrides, options.app, options.detach
    )


def _run_doctor(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy doctor`: check a deployment folder; return 1 on any failure, else 0."""
    results = diagnose_folder(options.folder, insecure=options.insecure)
    for check in results:
        print(escape_control_characters(str(check)))
    num_failed = sum(not check.ok for check in results)
    print(f"{len(results)} checks, {num_failed or 'none'} failed")
    return 1 if num_failed else 0


def _run_program(folder: Path, program: Program, helper: Program | None, dry_run: bool) -> int:
    """Print the command of a SuperLink or SuperNode, run it, and return its exit code.

    The `helper` runs with it, and registers the nodes' keys. A dry run only prints the commands.
    """
    for one in (program, helper):
        if one is not None:
            print(programs.format_program(one), flush=True)
    if dry_run:
        return 0
    code = supervise(program, helper)
    if code:
        advice = (
            f"The program exited unexpectedly. `fedlocal-deploy doctor {folder}` looks for the"
            " reason. Code 2004 means that the node's key was revoked or never admitted, or that"
            " another running node uses it; ask the coordinator."
        )
        print(escape_control_characters(advice), file=sys.stderr)
    return code


if __name__ == "__main__":
    main()
