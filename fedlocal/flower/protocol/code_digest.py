"""A digest by which machines compare their copies of fedlocal's code."""

from functools import cache
from hashlib import sha256

from fedlocal.utils.package_shadowing import INSTALL_ROOT
from fedlocal.utils.source_code import FEDLOCAL_PACKAGES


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
