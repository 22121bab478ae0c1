"""`fedlocal-app`: create a Flower app with a fedlocal method, or run any app in one process."""

import argparse
import sys
import tomllib
from collections.abc import Sequence
from importlib import import_module
from keyword import iskeyword
from pathlib import Path
from typing import Any

from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.outputs import escape_unencodable_output
from fedlocal.utils.text import escape_control_characters

TEMPLATE = Path(__file__).parent / "template"
# Packages that a new app imports, besides those of Python.
IMPORTED_PACKAGES = ("fedlocal", "flwr", "numpy", "partitions", "sklearn", "strategies", "torch")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `fedlocal-app`, which creates a Flower app (`new`) or runs one in this process (`run`).

    A user error prints a one-line message and exits with code 2.
    """
    escape_unencodable_output()
    options = _build_parser().parse_args(arguments)
    try:
        options.run(options)
    except (ValueError, OSError, ImportError) as error:
        print(f"fedlocal-app: {escape_control_characters(str(error))}", file=sys.stderr)
        sys.exit(2)


def _create_app(options: argparse.Namespace) -> None:
    """Create a Flower app from fedlocal's template, in the new folder `options.name`."""
    folder = Path(options.name)
    name = options.name.replace("-", "_")
    if not name.isidentifier() or iskeyword(name):
        raise ValueError(f"the name must be that of a Python package, got {name!r}; try my_app")
    if name in sys.stdlib_module_names or name in IMPORTED_PACKAGES:
        raise ValueError(
            f"{name} would shadow the package {name}, which the app needs; try my_{name}"
        )
    (folder / name).mkdir(parents=True, exist_ok=False)
    (folder / name / "__init__.py").touch()
    for file in ("pyproject.toml", "task.py", "apps.py"):
        destination = folder if file == "pyproject.toml" else folder / name
        text = (TEMPLATE / f"{file}.txt").read_text(encoding="utf-8").replace("NAME", name)
        text = text.replace("DASHED", name.replace("_", "-"))
        (destination / file).write_text(text, encoding="utf-8", newline="")
    shown = escape_control_characters(str(folder))
    print(
        f"{shown}: task.py has the method, the model and the training loop. Run it with\n"
        f"    fedlocal-app run {shown}      in this process\n"
        f"    flwr run {shown}              on Flower"
    )


def _run_app(options: argparse.Namespace) -> None:
    """Run the Flower app in `options.folder` in this process, with the `--set` overrides."""
    from fedlocal.flower.user_app.inprocess import run_in_process

    settings = _read_app_settings(options.folder)
    overrides = dict(one.partition("=")[::2] for one in options.set)
    unknown = overrides.keys() - settings["config"].keys()
    if unknown:
        known = ", ".join(settings["config"])
        raise ValueError(f"the app has no setting {', '.join(sorted(unknown))}; it has {known}")
    values = {
        key: _parse_override_value(key, text, settings["config"][key])
        for key, text in overrides.items()
    }
    sys.path.insert(0, str(options.folder.absolute()))
    server, client = (_import_reference(settings[kind]) for kind in ("serverapp", "clientapp"))
    run_in_process(server, client, options.nodes, settings["config"] | values)


def _read_app_settings(folder: Path) -> dict[str, Any]:
    """Read an app's pyproject.toml; return `serverapp`, `clientapp` and the flattened `config`.

    Raises:
        ValueError: The folder holds no Flower app.
    """
    file = folder / "pyproject.toml"
    if not file.is_file():
        raise ValueError(f"there is no {file}; give the folder of a Flower app")
    app = read_toml(file).get("tool", {}).get("flwr", {}).get("app", {})
    parts = app.get("components", {})
    if not {"serverapp", "clientapp"} <= parts.keys():
        raise ValueError(f"{file} names no serverapp and clientapp under tool.flwr.app.components")
    return {**parts, "config": flatten(app.get("config", {}))}


def _parse_override_value(key: str, text: str, default: Any) -> Any:
    """Parse the value of a `--set` override as TOML, or else as an unquoted string.

    Raises:
        ValueError: It is of another type than the default.
    """
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = text
    kinds = [int | float if type(one) in (int, float) else type(one) for one in (value, default)]
    if kinds[0] != kinds[1]:
        raise ValueError(f"{key} must have the same type as its default {default!r}, got {text}")
    return value


def _import_reference(reference: str) -> Any:
    """Import the object that a "module:attribute" reference names."""
    module, _, name = reference.partition(":")
    return getattr(import_module(module), name)


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="fedlocal-app", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    new = commands.add_parser("new", help="create a new app: task.py, apps.py and pyproject.toml")
    new.add_argument("name", help="name of the folder and of the package")
    new.set_defaults(run=_create_app)
    run = commands.add_parser("run", help="run a Flower app in this process, without a SuperLink")
    run.add_argument("folder", type=Path, help="folder with the app's pyproject.toml")
    run.add_argument(
        "--nodes",
        type=int,
        default=2,
        help="number of SuperNodes (default: %(default)s, as on Flower)",
    )
    run.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="override a key of the app's run config; the value is read as TOML (repeatable)",
    )
    run.set_defaults(run=_run_app)
    return parser


if __name__ == "__main__":
    main()
