"""The BibTeX entry of fedlocal itself, with the commit and the URL if they are known."""

import json
import subprocess
import tomllib
from importlib.metadata import Distribution, distribution
from pathlib import Path

from fedlocal._compat.package_shadowing import HOME
from fedlocal.utils.version import __version__

PROJECT = """\
@misc{{fedlocal,
  author = {{{{fedlocal contributors}}}},
  title = {{fedlocal: local {{SGD}} and its whole family, simulated and compared}},
  note = {{Version {version}}},
  year = {{2026}},{url}
}}"""


def own_entry(home: Path = HOME, installed: Distribution | None = None) -> str:
    """Return the entry for the code in the folder `home`, which was installed as `installed`."""
    installed = installed or distribution("fedlocal")
    if _is_source(home):
        commit, file = _head(home), home / "CITATION.cff"
        about = file.read_text(encoding="utf-8") if file.is_file() else None
    else:
        origin = json.loads(installed.read_text("direct_url.json") or "{}")
        commit = origin.get("vcs_info", {}).get("commit_id", "")
        about = installed.read_text("extra_metadata/CITATION.cff")
    address = _address(about or "{}")
    return PROJECT.format(
        version=__version__ + (commit and f", commit {commit}"),
        url=address and f"\n  url = {{{address}}},",
    )


def _is_source(home: Path) -> bool:
    """Return whether the folder is fedlocal's project, and not one that it was installed into."""
    try:
        settings = tomllib.loads((home / "pyproject.toml").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return settings.get("project", {}).get("name") == "fedlocal"


def _head(home: Path) -> str:
    """Return the commit of a clone, marked if its files have changed; "" if it is unknown."""
    # The repository is named, so that git takes none around the folder.
    git = ["git", "--git-dir=.git", "describe", "--always", "--abbrev=40", "--exclude=*"]
    try:
        done = subprocess.run([*git, "--dirty= with changes"], cwd=home, capture_output=True)
    except OSError:
        return ""
    return done.stdout.decode().strip()


def _address(citation_file: str) -> str:
    import yaml

    about = yaml.safe_load(citation_file)
    return about.get("repository-code") or about.get("url") or ""
