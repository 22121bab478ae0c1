"""Deployment on this machine's loopback interface, for tests and benchmarks."""

import re
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Self

import psutil

from fedlocal.flower.deploy import folders
from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.checks import query_superlink
from fedlocal.flower.deploy.machine_settings import ConfigValue, format_address, load_node_settings
from fedlocal.flower.deploy.processes import (
    Program,
    RunningProgram,
    create_process_env_tag,
    find_processes_by_env_tag,
    kill_program,
)
from fedlocal.flower.host.isolation import find_free_port
from tests.support.deploy import runs
from tests.support.deploy.logs import latest_log, pause, start_logged, whole_log
from tests.support.deploy.rules import ANY_APP, set_rules

# A busy machine of two cores takes some 20 s, and a node that was killed is let in after 60 s.
PATIENCE_SECONDS = 150.0
_HOST = "127.0.0.1"
_LET_IN = re.compile(r"SuperNode ID: (\d+)")
# Ends the deployment when its input is closed, which happens at any end of its parent.
_WATCHDOG = """
import sys
from fedlocal.flower.deploy.processes import kill_processes_by_env_tag
sys.stdin.read()
kill_processes_by_env_tag(sys.argv[1])
"""


class LocalDeployment:
    """Context manager that runs a SuperLink and SuperNodes on this machine.

    The folder may be used again; the SuperLink then has its former state.

    Attributes:
        folder: Folder of the files of `fedlocal-deploy init`, and of logs.
        mark: Mark of every process of the deployment; see `processes.find_processes_by_env_tag`.
    """

    def __init__(
        self,
        folder: Path,
        supernodes: int = 2,
        node_configs: Sequence[Mapping[str, ConfigValue]] = (),
        insecure: bool = False,
        node_folders: Sequence[Path] = (),
    ) -> None:
        """Describe a deployment; `with` starts it.

        Args:
            folder: Folder to create.
            supernodes: Number of SuperNodes.
            node_configs: Settings of each node besides partition-id and num-partitions; empty for
                none.
            insecure: Whether to use neither encryption nor authentication.
            node_folders: Folder of each node, if the sites have made their own keys.
        """
        self.folder = folder.absolute()
        self._home = programs.get_flower_home(self.folder / folders.SUPERLINK)
        self._state = self.folder / folders.SUPERLINK / programs.DATABASE
        self._insecure = insecure
        self._node_configs = list(node_configs) or [{}] * supernodes
        self._node_folders = list(node_folders) or [
            self.folder / folders.NODES / str(index) for index in range(len(self._node_configs))
        ]
        self.mark = create_process_env_tag()
        self._port = 0
        self._superlink: RunningProgram | None = None
        self._nodes: dict[int, RunningProgram] = {}
        self._node_ids: dict[int, int] = {}

    @property
    def address(self) -> str:
        """Address of the SuperLink, HOST:PORT."""
        return format_address(_HOST, self._port)

    def __enter__(self) -> Self:
        """Start everything; return when every node is connected.

        Raises:
            RuntimeError: A program does not start; the message holds its log.
        """
        number = len(self._node_configs)
        if not (self.folder / folders.CA_CERT).exists():
            folders.create_deployment(self.folder, [_HOST], number, port=8000, days=30)
            for node in self._node_folders:
                set_rules(node, ANY_APP)
        if self._state.exists():
            self.expire_node()
        # When this process ends, its end of the pipe is closed, and the watchdog cleans up,
        # unless it is killed together with this process.
        self._watchdog = subprocess.Popen(
            [sys.executable, "-c", _WATCHDOG, self.mark],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            self.start_superlink()
            for index in range(number):
                self._launch_node(index)
            for index in range(number):
                self._await_node(index)
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._end()

    def start_superlink(self) -> None:
        """Start the SuperLink; after `stop_superlink` with the same state and port.

        Raises:
            RuntimeError: It ends, or does not register its nodes.
        """
        folder, old_port = self.folder / folders.SUPERLINK, self._port
        # Another program may take the free port before it is used.
        for _ in range(3):
            self._port = old_port or find_free_port()
            programs.write_flower_connection_config(
                folder, self._port, _HOST, insecure=self._insecure
            )
            program = programs.build_superlink_program(
                folder, self._port, _HOST, insecure=self._insecure
            )
            self._superlink = self._start(program, "superlink")
            if self._is_up(self._superlink):
                return self.revive_nodes()
            self.stop_superlink()
        raise RuntimeError(f"superlink ended:\n{latest_log(self.folder, 'superlink')}")

    def stop_superlink(self) -> None:
        """Kill the SuperLink at once, with the ServerApp that may run."""
        if self._superlink is not None:
            kill_program(self._superlink)
            self._superlink = None

    def start_node(self, index: int) -> None:
        """Start a node; return when it is connected.

        This takes a minute after `stop_node`, while the SuperLink considers the node connected and
        refuses a second one with its key. `expire_node` shortens it.

        Raises:
            RuntimeError: It is refused.
        """
        self._launch_node(index)
        self._await_node(index)

    def stop_node(self, index: int) -> None:
        """Kill a node at once, with the ClientApp that may run."""
        kill_program(self._nodes.pop(index))

    def expire_node(self, index: int | None = None) -> None:
        """Mark a node as gone at the SuperLink, at once instead of within a minute; None: all."""
        gone = "UPDATE node SET online_until = 1"
        values: tuple[int, ...] = ()
        if index is not None:
            gone += " WHERE node_id = ?"
            values = (int.from_bytes(self._node_ids[index].to_bytes(8), signed=True),)
        state = sqlite3.connect(self._state, timeout=30)
        try:
            with state:
                state.execute(gone, values)
        finally:
            state.close()

    def revive_nodes(self) -> None:
        """Restart nodes that ended by themselves, as a service manager does."""
        for index, node in list(self._nodes.items()):
            if node.process.poll() is not None:
                self.stop_node(index)
                self.expire_node(index)
                self.start_node(index)

    def run(self, app: Path, run_config: Mapping[str, ConfigValue] | None = None) -> Iterator[str]:
        """Start a run of the app in a folder; yield the lines of its ServerApp as they are printed.

        Raises:
            RuntimeError: The run failed; the message holds its last lines.
        """
        return runs.follow(self._home, self.mark, app, run_config)

    def logs(self, index: int | None = None) -> str:
        """Return the log of a node over all its starts; None for the SuperLink."""
        return whole_log(self.folder, "superlink" if index is None else f"node-{index}")

    def _is_up(self, superlink: RunningProgram) -> bool:
        """Wait until the SuperLink answers and knows its nodes; return False if it ends."""
        end = time.monotonic() + PATIENCE_SECONDS
        keys = folders.list_public_key_files(self.folder / folders.SUPERLINK)
        program = programs.build_registration_program(
            self.folder / folders.SUPERLINK, self._port, _HOST, keys
        )
        helper = None if self._insecure else self._start(program, "register")
        try:
            while superlink.process.poll() is None:
                if self._answers() if helper is None else helper.process.poll() == 0:
                    return True
                refused = helper is not None and helper.process.poll()
                pause(0.0 if refused else end, self.folder, "register" if helper else "superlink")
            return False
        finally:
            if helper is not None:
                kill_program(helper)

    def _answers(self) -> bool:
        ca = None if self._insecure else self.folder / folders.CA_CERT
        try:
            return bool(query_superlink(_HOST, self._port, ca))
        except OSError, ValueError:
            return False

    def find_processes(self, word: str) -> list[psutil.Process]:
        """Return the deployment's running processes that have a word in their command line."""
        found = []
        for process in find_processes_by_env_tag(self.mark):
            # The process of a message may end at any moment.
            with suppress(psutil.NoSuchProcess):
                if word in " ".join(process.cmdline()):
                    found.append(process)
        return found

    def _launch_node(self, index: int) -> None:
        folder = self._node_folders[index]
        settings = load_node_settings(folder)
        config = {**settings.node_config, **self._node_configs[index]}
        settings = replace(settings, superlink=self.address, node_config=config)
        program = programs.build_supernode_program(
            folder, settings, find_free_port(), insecure=self._insecure
        )
        self._nodes[index] = self._start(program, f"node-{index}")

    def _await_node(self, index: int) -> None:
        """Wait until a node is connected; restart it if it ends."""
        end = time.monotonic() + PATIENCE_SECONDS
        while not (found := _LET_IN.search(latest_log(self.folder, f"node-{index}"))):
            if self._nodes[index].process.poll() is not None:
                self.stop_node(index)
                pause(end, self.folder, f"node-{index}", 1.0)
                self._launch_node(index)
            pause(end, self.folder, f"node-{index}")
        self._node_ids[index] = int(found[1])

    def _start(self, program: Program, name: str) -> RunningProgram:
        return start_logged(self.folder, name, program, create_process_env_tag(self.mark))

    def _end(self) -> None:
        for running in (*self._nodes.values(), self._superlink):
            if running is not None:
                kill_program(running)
        self._nodes, self._superlink = {}, None
        # Runs that are still followed, and all other processes with the mark.
        self._watchdog.communicate()
