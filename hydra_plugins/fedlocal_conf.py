"""The Hydra plugin for programs that initialize Hydra with fedlocal's configuration themselves."""

from importlib.util import find_spec
from pathlib import Path

from hydra.core.config_search_path import ConfigSearchPath
from hydra.plugins.search_path_plugin import SearchPathPlugin

_CONF = Path(__file__).resolve().parents[1] / "conf"


class ConfDetector(SearchPathPlugin):
    """Extends Hydra if the primary configuration is fedlocal's, and for no other application."""

    def manipulate_search_path(self, search_path: ConfigSearchPath) -> None:
        """Extend Hydra if fedlocal's conf/ is the main path; runs before the loader is created."""
        entries = (one.path for one in search_path.get_path() if one.provider == "main")
        if any(map(_is_bundled_conf, entries)):
            from fedlocal.config.hydra_state import extend_hydra

            extend_hydra()


def _is_bundled_conf(entry: str) -> bool:
    """Return whether an entry of the search path is fedlocal's folder conf/."""
    if entry == "pkg://conf":
        # An application may have its own package of this name.
        spec = find_spec("conf")
        return spec is not None and Path(spec.origin or "").resolve().parent == _CONF
    return entry == "pkg://fedlocal.conf" or Path(entry.removeprefix("file://")).resolve() == _CONF
