"""The Hydra plugin that lets `OptionSource` serve fedlocal's configuration."""

from importlib.util import find_spec
from pathlib import Path

from hydra.core.config_search_path import ConfigSearchPath
from hydra.plugins.search_path_plugin import SearchPathPlugin

_CONF = Path(__file__).resolve().parents[1] / "conf"


class ConfDetector(SearchPathPlugin):
    """Replaces the folder conf/ by fedlocal's source of files, and leaves other programs alone."""

    def manipulate_search_path(self, search_path: ConfigSearchPath) -> None:
        for entry in search_path.get_path():
            if entry.provider == "main" and _is_bundled_conf(entry.path):
                from fedlocal.settings.hydra_state import extend_hydra

                extend_hydra()
                entry.path = "fedlocal://"


def _is_bundled_conf(entry: str) -> bool:
    """Return whether an entry of the search path is fedlocal's folder conf/."""
    if entry == "pkg://conf":
        # An application may have its own package of this name.
        spec = find_spec("conf")
        return spec is not None and Path(spec.origin or "").resolve().parent == _CONF
    return entry == "pkg://fedlocal.conf" or Path(entry.removeprefix("file://")).resolve() == _CONF
