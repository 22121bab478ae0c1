"""Start and state of runs, through the command flwr."""

import json
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from fedlocal.flower.deploy.machine_settings import ConfigValue
from fedlocal.flower.deploy.processes import (
    Program,
    create_process_env_tag,
    kill_program,
    start_program,
)
from fedlocal.flower.deploy.superlink_and_supernode import (
    CONNECTION,
    build_flower_env,
    find_flower_program,
    format_flower_config,
)

GOOD_END = "finished:completed"


def follow(
    home: Path, mark: str, app: Path, run_config: Mapping[str, ConfigValue] | None
) -> Iterator[str]:
    """Start a run of an app; yield the lines of its ServerApp as they are printed.

    Args:
        home: The $FLWR_HOME with the connection.
        mark: Mark of the processes.
        app: Folder with the app's pyproject.toml.
        run_config: Overrides of [tool.flwr.app.config] there.

    Raises:
        RuntimeError: The run failed; the message holds its last lines.
    """
    flags = ["--run-config", format_flower_config(run_config)] if run_config else []
    last: list[str] = []
    try:
        for line in _lines(home, mark, "run", str(app.absolute()), CONNECTION, "--stream", *flags):
            last = [*last[-40:], line]
            yield line
        listed = "\n".join(_lines(home, mark, "list", CONNECTION, "--format", "json"))
        # The latest first.
        status = json.loads(listed[listed.index("{") :])["runs"][0]["status"]
    except RuntimeError as error:
        raise RuntimeError(f"{error}\n" + "\n".join(last)) from error
    if status != GOOD_END:
        raise RuntimeError(f"the run is {status}:\n" + "\n".join(last))


def _lines(home: Path, mark: str, *arguments: str) -> Iterator[str]:
    variables = build_flower_env(home) | {"PYTHONUNBUFFERED": "1"}
    program = Program([find_flower_program("flwr"), *arguments], variables)
    running = start_program(program, create_process_env_tag(mark), subprocess.PIPE, cwd=home)
    output = running.process.stdout
    assert output is not None
    try:
        for line in output:
            yield line.decode(errors="replace").rstrip()
        code = running.process.wait()
    finally:
        kill_program(running)
        output.close()
    if code:
        raise RuntimeError(f"flwr {arguments[0]} failed with exit code {code}")
