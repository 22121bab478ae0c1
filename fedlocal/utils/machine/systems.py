"""Differences between operating systems: in paths, shell commands and the user's cache."""

import os
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from platform import system


def is_windows() -> bool:
    """Return whether the system is Windows, which cannot replace or delete a file that is open."""
    return system() == "Windows"


def sort_paths(paths: Iterable[Path]) -> list[Path]:
    """Return paths in the same order on every system; `sorted` ignores their case on Windows."""
    return sorted(paths, key=lambda path: path.parts)


def split_arguments(line: str) -> list[str]:
    """Split a line as a Unix shell does, but keep the backslashes of Windows' paths there."""
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    lexer.escape = "" if is_windows() else "\\"
    return [*lexer]


def quote_argument(text: str) -> str:
    """Quote an argument of a printed command for the system's shell, if it needs quotes."""
    if not is_windows():
        return shlex.quote(text)
    if re.fullmatch(r"[\w+=:./\\-]+", text):
        return text
    # cmd.exe and PowerShell escape a double quote differently, and Hydra takes single ones too.
    if "'" not in text:
        text = text.replace('"', "'")
    # Backslashes are special only before a quote.
    escaped = re.sub(r'(\\+)(?="|$)', r"\1\1", text).replace('"', '\\"')
    return f'"{escaped}"'


def format_command(arguments: Iterable[str]) -> str:
    """Return a command line that a user can paste into the system's shell."""
    return " ".join(map(quote_argument, arguments))


def find_cache_folder() -> Path:
    """Return fedlocal's folder in the user's cache, which need not exist."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fedlocal"
