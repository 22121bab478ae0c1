"""Write a Flower app folder that refers to an installed ServerApp and ClientApp.

`flwr run` copies the folder, and nothing else, to where the app runs. It therefore holds only a
pyproject.toml and two short modules, which import the apps from the installed packages.
"""

import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path

import tomli_w

# Values of a run's configuration in Flower, which must be flat.
ConfigValue = str | int | float | bool

SERVER_APP = "fedlocal.flower.server_app:app"
CLIENT_APP = "fedlocal.flower.client_app:app"

# Environment variable; if set, the end of the ServerApp is printed after its value.
END_MARKER_VARIABLE = "FEDLOCAL_RUN"
# Printed after that value by a ServerApp that waits for its launcher.
PAUSED = "paused"
# Environment variable with the path of the named pipe from which the launcher reads that output.
OUTPUT_VARIABLE = "FEDLOCAL_OUTPUT"

# Both import lazily: Ray starts meanwhile, and its actors receive the class by reference.
SERVER_MODULE_TEMPLATE = """\
from flwr.serverapp import ServerApp

app = ServerApp()


@app.main()
def main(grid, context):
    from fedlocal.flower.host.app_bundle import announce_end

    with announce_end():
        from {module} import {attribute}

        {attribute}(grid, context)
"""

CLIENT_MODULE_TEMPLATE = """\
from flwr.clientapp import ClientApp


class LateClientApp(ClientApp):
    def __call__(self, message, context):
        from {module} import {attribute}

        return {attribute}(message, context)


app = LateClientApp()
"""


def write_app(
    folder: Path,
    name: str,
    serverapp: str,
    clientapp: str,
    config: Mapping[str, ConfigValue] | None = None,
) -> Path:
    """Write an app that `flwr run FOLDER` can start; return the folder.

    Args:
        folder: Folder of the app, created if needed.
        name: Letters, digits and hyphens.
        serverapp: "module:attribute", a ServerApp; imported when it runs.
        clientapp: "module:attribute", a ClientApp; imported at its first message.
        config: Content of `context.run_config`; a run can override these keys only.

    Raises:
        ValueError: Flower does not accept a name or a value.
    """
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9-]*", name):
        raise ValueError(
            f"an app's name may contain letters, digits and hyphens only, got {name!r}"
        )
    app = {
        "publisher": "fedlocal",
        "components": {"serverapp": "app_server:app", "clientapp": "app_client:app"},
        "config": to_plain_config(config or {}),
    }
    project = {
        "name": name,
        "version": "1.0.0",
        "description": "An app of fedlocal",
        "license": "Apache-2.0",
    }
    files = {
        "pyproject.toml": tomli_w.dumps({"project": project, "tool": {"flwr": {"app": app}}}),
        "app_server.py": SERVER_MODULE_TEMPLATE.format(**_parse_app_reference(serverapp)),
        "app_client.py": CLIENT_MODULE_TEMPLATE.format(**_parse_app_reference(clientapp)),
    }
    folder.mkdir(parents=True, exist_ok=True)
    for file, text in files.items():
        (folder / file).write_text(text, encoding="utf-8", newline="")
    return folder


def to_plain_config(values: Mapping[str, ConfigValue]) -> dict[str, ConfigValue]:
    """Convert a Flower run or node configuration to the built-in str, int, float and bool.

    Raises:
        ValueError: A value is not a string, number or bool, or Flower cannot send it.
    """
    return {_to_plain_str(key): _to_plain_value(key, value) for key, value in values.items()}


@contextmanager
def announce_end() -> Iterator[None]:
    """Print whether the block completed or failed, so that a launcher sees the ServerApp end.

    The line starts with the value of the environment variable `FEDLOCAL_RUN`, which `run_app` looks
    for in the output. Nothing is printed if that variable is unset. Generated apps import this
    function, and sites pin their hashes, so its name must stay.
    """
    outcome = "completed"
    try:
        yield
    except BaseException as error:
        outcome = f"failed: {type(error).__name__}: {error}"
        if END_MARKER_VARIABLE in os.environ:
            traceback.print_exc()
        raise
    finally:
        if END_MARKER_VARIABLE in os.environ:
            _print_after_marker(" ".join(outcome.split()))


@contextmanager
def print_to_launcher() -> Iterator[None]:
    """Send the block's output straight to a launcher, if any; Flower's log takes up to a second."""
    if OUTPUT_VARIABLE not in os.environ:
        yield
        return
    with (
        open(
            os.environ[OUTPUT_VARIABLE], "w", buffering=1, encoding="utf-8", errors="replace"
        ) as pipe,
        redirect_stdout(pipe),
        redirect_stderr(pipe),
    ):
        yield


def announce_pause() -> None:
    """Print that the ServerApp waits for its launcher, which ends a step of `run_app_in_stages`."""
    _print_after_marker(PAUSED)


def _print_after_marker(text: str) -> None:
    """Print a line for the launcher in a single write, so that other threads cannot interleave."""
    sys.stdout.write(f"{os.environ[END_MARKER_VARIABLE]} {text}\n")


def _parse_app_reference(reference: str) -> dict[str, str]:
    """Split "module:attribute" into a dict with the keys `module` and `attribute`."""
    match = re.fullmatch(r"(?P<module>[\w.]+):(?P<attribute>\w+)", reference)
    if match is None:
        raise ValueError(f'an app is given as "module:attribute", got {reference!r}')
    return match.groupdict()


def _to_plain_value(key: str, value: ConfigValue) -> ConfigValue:
    """Convert to exactly bool, int, float or str; a subclass may be formatted differently."""
    match value:
        case bool():
            return value
        case int() if -(2**63) <= value < 2**63:
            return int(value)
        case float():
            return float(value)
        case str():
            return _to_plain_str(value)
    raise ValueError(
        f"Flower takes strings, floats, bools and ints of 64 bits, got {key}={value!r}; write"
        " anything else as a string"
    )


def _to_plain_str(value: str) -> str:
    """Return the value as a plain `str`; raise ValueError if it is not valid Unicode."""
    try:
        return value.encode().decode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{value!r} is not valid Unicode: {error.reason}") from None
