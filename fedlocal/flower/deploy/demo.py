"""`fedlocal-deploy demo`: run the manual's commands for three sites on this machine."""

import os
import signal
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from shlex import quote
from subprocess import TimeoutExpired
from time import sleep, strftime

import psutil

from fedlocal.flower.deploy import folders, processes
from fedlocal.flower.deploy.submissions import SUBMITTED
from fedlocal.flower.host.isolation import find_free_port
from fedlocal.flower.host.software import CONSTRAINTS
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.text import escape_control_characters

SITES = ("north", "south", "west")
_SUPERLINK = f"deployment/{folders.SUPERLINK}"
_RULES = """[allow]
apps = ["$(fedlocal-deploy hash)"]
secure_aggregation = true
scores = true
least_rows = 10
preparation = "columns.json"
fixed_weights = true

[node-config]"""
# The sites use the CPU, because each node assumes that it has a GPU to itself.
_SETTINGS = (
    "dataset=on_nodes dataset.columns=columns.json strategy=fedavg K=3 rounds=3 device=cpu"
    " evaluate.clients=true runtime.secure_aggregation=true"
)
_PREDICT = "import sys, fedlocal; print(fedlocal.predict(*sys.argv[1:]).head().to_string())"
_STOPPING_SECONDS = 5.0
_CLEANUP_SECONDS = 30.0


def run_demo(options: Namespace) -> int:
    """Run `fedlocal-deploy demo`: deploy three sites on this machine, train, and predict.

    All files go into a new folder, and all processes are stopped at the end. Returns exit code 0.
    """
    if options.target and not options.data:
        raise ValueError("--target names a column of your own tables; give them with --data A B C")
    user_tables: list[Path] = options.data or []
    if missing := [table for table in user_tables if not table.is_file()]:
        raise FileNotFoundError(f"no file {missing[0]}; --data takes one table for each site")
    folder: Path = options.folder or Path(strftime("outputs/demo-%Y%m%d-%H%M%S"))
    folders.check_empty(folder)
    folders.create_private_folder(folder)
    paths = [str(one.absolute()) for one in user_tables] or [
        write_synthetic_table(folder, one) for one in SITES
    ]
    tables: dict[str, str] = dict(zip(SITES, map(quote, paths), strict=True))
    for site, table in zip(SITES, user_tables, strict=False):
        print(escape_control_characters(f"site {site} holds {table}"))
    _print_command(f"cd {quote(str(folder))}")
    with open_shell(folder) as shell:
        # The sites agree on one preprocessing of their tables.
        target = options.target if user_tables else "outcome"
        flag = f" --target {quote(target)}" if target else ""
        for site, table in tables.items():
            shell.run_command(f"fedlocal-deploy describe {table}{flag} > {site}.json")
        descriptions = " ".join(f"{site}.json" for site in SITES)
        shell.run_command(f"fedlocal-deploy describe {descriptions} > columns.json")
        _create_demo_deployment(shell)
        _train_and_predict(shell, tables)
    print(
        escape_control_characters(f"the demo has finished; its results are in {folder / 'runs/1'}")
    )
    print("clients.csv there has the scores of each site")
    return 0


def write_synthetic_table(folder: Path, site: str) -> str:
    """Write 300 synthetic patients, whose mean age depends on the site; return the file's name."""
    random = Random(site)
    lines = ["age,pressure,smoker,outcome\n"]
    for _ in range(300):
        age = random.gauss(48 + 7 * SITES.index(site), 9)
        pressure = random.gauss(130, 15)
        smoker = random.choice(["yes", "no"])
        risk = (age - 60) / 10 + (pressure - 130) / 15 + (smoker == "yes") + random.gauss(0, 0.5)
        lines.append(f"{age:.0f},{pressure:.0f},{smoker},{'ill' if risk > 0 else 'healthy'}\n")
    file = folder / f"{site}.csv"
    file.write_text("".join(lines), encoding="utf-8")
    return file.name


class Shell:
    """Prints shell commands and runs them in a folder; `open_shell` creates it."""

    def __init__(self, folder: Path, cleanup: ExitStack, signals: list[int]) -> None:
        """Create a shell; `cleanup` stops its services, and `signals` lists received signals."""
        self.folder = folder
        self._cleanup = cleanup
        self._signals = signals
        self._services: dict[Path, processes.RunningProgram] = {}

    def run_command(self, command: str) -> None:
        """Run a command to its end; raise ChildProcessError if it fails."""
        _print_command(command)
        running = self._start_process(command)
        try:
            self.wait_until(lambda: running.process.poll() is not None)
        finally:
            processes.kill_program(running)
        if code := running.process.returncode:
            raise ChildProcessError(
                f"the last command failed with code {code}; the demo's files are in {self.folder}"
            )

    def start_service(self, command: str, log: str) -> None:
        """Run a command in the background until the shell is closed."""
        command = f"{command} > {log} 2>&1"
        _print_command(f"{command} &")
        running = self._services[self.folder / log] = self._start_process(f"exec {command}")
        self._cleanup.callback(_stop_service, running)

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Poll `is_done`; exit after a signal, and raise ChildProcessError if a service ends."""
        while not self._signals:
            for log, running in self._services.items():
                if running.process.poll() is not None:
                    raise ChildProcessError(f"a service of the demo has exited; see {log}")
            if is_done():
                return
            sleep(0.05)
        sys.exit(128 + self._signals[0])

    def _start_process(self, command: str) -> processes.RunningProgram:
        path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
        program = processes.Program(["/bin/sh", "-c", command], {"PATH": path})
        return processes.start_program(program, processes.create_process_env_tag(), cwd=self.folder)


@contextmanager
def open_shell(folder: Path) -> Iterator[Shell]:
    """Yield a `Shell` that runs commands in `folder`; on exit, stop its background processes.

    They are stopped in reverse order. Signals such as Ctrl-C cannot interrupt this cleanup.
    """
    signals: list[int] = []
    with ExitStack() as cleanup:
        # Signals are only recorded, so that a second Ctrl-C cannot interrupt the cleanup.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            previous = signal.signal(number, lambda received, _: signals.append(received))
            cleanup.callback(signal.signal, number, previous)
        try:
            yield Shell(folder, cleanup, signals)
        finally:
            print("\nstopping the demo's processes", flush=True)


def _create_demo_deployment(shell: Shell) -> None:
    """Create the demo deployment, and each site's folder with its key, site list and allowlist."""
    shell.run_command(f"fedlocal-deploy init deployment --host 127.0.0.1 --port {find_free_port()}")
    for site in SITES:
        shell.run_command(f"fedlocal-deploy request {site}")
    shell.run_command(f"fedlocal-deploy admit {_SUPERLINK} */request.json")
    shell.run_command(f"cat > rules.toml <<END\n{_RULES}\nEND")
    for site in SITES:
        shell.run_command(f"fedlocal-deploy pin {site} {_SUPERLINK}/roster.json")
        shell.run_command(f"cp columns.json {_SUPERLINK}/{CONSTRAINTS} {site}")
        shell.run_command(f"cp rules.toml {site}/node.toml")


def _train_and_predict(shell: Shell, table_paths: Mapping[str, str]) -> None:
    """Start the demo's SuperLink and nodes, train, and predict with the model saved at one site.

    `table_paths` maps each site's name to the shell-quoted path of its data.
    """
    shell.start_service(f"fedlocal-deploy superlink {_SUPERLINK}", "superlink.log")
    shell.wait_until(lambda: is_folder_locked(shell.folder / _SUPERLINK / SUBMITTED))
    for site, table in table_paths.items():
        shell.start_service(f"fedlocal-deploy supernode {site} --data {table}", f"{site}.log")
    shell.run_command(f"fedlocal-deploy run {_SUPERLINK} --folder runs/1 {_SETTINGS}")
    shell.run_command(
        f"{quote(sys.executable)} -c '{_PREDICT}' north/models/1 {table_paths['north']}"
    )


def _stop_service(running: processes.RunningProgram) -> None:
    """Terminate a background process of the demo; kill it and its children if it does not exit."""
    running.process.terminate()
    try:
        running.process.wait(_STOPPING_SECONDS)
    except TimeoutExpired:
        # Flower may wait long for idle connections. Kill Flower before the command that supervises
        # it, because only that command knows the mark of Flower's other processes.
        for child in psutil.Process(running.process.pid).children():
            with suppress(psutil.NoSuchProcess):
                child.kill()
        with suppress(TimeoutExpired):
            running.process.wait(_CLEANUP_SECONDS)
    processes.kill_program(running)


def _print_command(command: str) -> None:
    print("\n$", "\n".join(map(escape_control_characters, command.split("\n"))), flush=True)
