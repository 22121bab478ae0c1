"""The software on this machine: its versions, their pins, and a digest of fedlocal's code.

The pins are constraints, which install nothing by themselves: fedlocal is not on PyPI, so it must
never be installed by its name.
"""

import platform
import re
import shlex
import sysconfig
from functools import cache
from hashlib import sha256
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from fedlocal.utils.files.reading import read_text
from fedlocal.utils.imports import INSTALL_ROOT
from fedlocal.utils.source_code import FEDLOCAL_PACKAGES, __version__

CONSTRAINTS = "constraints.txt"
_PIN = re.compile(r"([\w.-]+)==([\w.!]+)")
# The path at which a SuperLink's proxy reports its versions and its time.
ABOUT_PATH = "/about"


def format_pip_constraints() -> str:
    """Return the text of a pip constraints file that pins the versions on this machine.

    It covers fedlocal and its installed direct dependencies, including optional ones.
    """
    versions = {name: _find_version(name) for name in ("fedlocal", *sorted(_list_dependencies()))}
    return (
        f"# For Python {sysconfig.get_python_version()}. In a clone of fedlocal:"
        f" uv pip install -c {CONSTRAINTS} .\n"
        "# Do not pass this file to -r: fedlocal is not on PyPI.\n"
    ) + "".join(f"{name}=={installed}\n" for name, installed in versions.items() if installed)


def check_versions(file: Path, is_coordinator: bool) -> str:
    """Check the installed package versions against a pip constraints file; return a status line.

    Optional dependencies may be absent.

    Raises:
        ValueError: A version differs. `is_coordinator` selects whether the message advises the
            deployment's coordinator or a site.
    """
    required = _list_dependencies(with_extras=False)
    differences = [
        f"{name} is {installed or 'not installed'} here and pinned to {pinned}"
        for name, pinned in _read_pins(file).items()
        if (installed := _find_version(name)) != pinned and (installed or name in required)
    ]
    if not differences:
        return f"as in {file.name}"
    path = shlex.quote(str(file.absolute()))
    install = f"`uv pip install -c {path} .`"
    if is_coordinator:
        advice = (
            f"after an upgrade, run `fedlocal-deploy freeze > {path}` and send that file to the"
            f" sites; to return to the pins, run {install} in a clone of the pinned version"
        )
    else:
        advice = (
            f"replace {file.name} by the coordinator's current file, which `fedlocal-deploy freeze`"
            f" prints there; then run {install} in a clone of the coordinator's commit"
        )
    raise ValueError("; ".join([*differences, advice]))


def _read_pins(file: Path) -> dict[str, str]:
    """Return the pinned version of each package in a constraints file."""
    lines = [line.partition("#")[0].strip() for line in read_text(file).splitlines()]
    pins = [_PIN.fullmatch(line) for line in lines if line]
    if not pins or not all(pins):
        raise ValueError(
            f"{file} must consist of lines NAME==VERSION; the coordinator writes it with"
            " `fedlocal-deploy freeze`"
        )
    return {pin[1]: pin[2] for pin in pins if pin}


def _list_dependencies(with_extras: bool = True) -> set[str]:
    """Return the package names of fedlocal's direct dependencies."""
    try:
        lines = requires("fedlocal") or []
    except PackageNotFoundError:
        # A clone on the Python path has no metadata.
        lines = ["flwr", "torch"]
    return {re.split(r"[^\w.-]", one)[0] for one in lines if with_extras or "extra ==" not in one}


def _find_version(package: str) -> str | None:
    """Return a package's version without a hardware suffix like +cpu; None if not installed."""
    try:
        return (__version__ if package == "fedlocal" else version(package)).partition("+")[0]
    except PackageNotFoundError:
        return None


def get_software_versions() -> dict[str, str]:
    """Return this machine's versions of Python, fedlocal, Flower and torch, by name."""
    versions = {"python": platform.python_version(), "fedlocal": __version__}
    for package in ("flwr", "torch"):
        try:
            versions[package] = version(package)
        except PackageNotFoundError:
            versions[package] = "not installed"
    return versions


def list_source_files() -> list[str]:
    """List fedlocal's .py files, sorted and relative to the install folder; skip hidden files."""
    files = (
        file for package in FEDLOCAL_PACKAGES for file in (INSTALL_ROOT / package).rglob("*.py")
    )
    names = (file.relative_to(INSTALL_ROOT).as_posix() for file in files)
    return sorted(name for name in names if "/." not in name)


@cache  # a process keeps the code that it has imported
def digest_code() -> str:
    """Hash fedlocal's source files, so that machines can check that they run the same code.

    Line endings and file dates do not affect the hash.
    """
    digest = sha256()
    for name in list_source_files():
        source = (INSTALL_ROOT / name).read_bytes().replace(b"\r\n", b"\n")
        digest.update(b"%a\0%b\0" % (name, source))
    return digest.hexdigest()[:16]
