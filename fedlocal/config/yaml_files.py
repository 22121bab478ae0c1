"""Hydra configuration sources that decode and cache YAML files.

A user's file is decoded like all other user files. Files in packages are read once, since a sweep
composes the configuration of each job twice, from thirty files.
"""

import io
import pickle
import re
from functools import cache
from importlib.resources import as_file, files
from pathlib import Path
from typing import Any, ClassVar

from hydra._internal.core_plugins.file_config_source import FileConfigSource
from hydra._internal.core_plugins.importlib_resources_config_source import (
    ImportlibResourcesConfigSource,
)
from hydra.plugins.config_source import ConfigResult
from omegaconf import OmegaConf

from fedlocal.config.nesting import check_yaml_depth
from fedlocal.utils.reading import read_text

# Lines that may precede `# @package`: comments, directives and the start of the document.
_PREAMBLE = re.compile(r"\s*(#.*)?|%.*|---\s*(#.*)?")
_PACKAGE = re.compile(r"(?:---)?\s*#\s*@package\s+(\S+)\s*")


class FolderConfigSource(FileConfigSource):
    """A Hydra config source for a folder, with fedlocal's text decoding and nesting limits."""

    def load_config(self, config_path: str) -> Any:
        """Decode and parse a YAML file of the folder."""
        if not self.is_config(config_path):
            return super().load_config(config_path)
        path = Path(self.path, self._normalize_file_name(config_path))
        return parse_config(self, read_text(path), path)


class CachedPackageSource(ImportlibResourcesConfigSource):
    """A Hydra config source for a package, which parses each file once per process."""

    _results: ClassVar[dict[tuple[str, str], bytes]] = {}

    def is_config(self, config_path: str) -> bool:
        """Return whether the file exists in this spelling, also on Windows and macOS.

        Otherwise `strategy=FedAVG` would run, but without the settings of `per_strategy.fedavg`.
        """
        if not super().is_config(config_path):
            return False
        file = Path(self._normalize_file_name(config_path))
        return file.name in _list_package_folder(self.path, file.parent.parts)

    def load_config(self, config_path: str) -> Any:
        """Return a fresh copy of a cached config file."""
        key = self.path, config_path
        if key not in self._results:
            if self.path.startswith(("hydra.", "fedlocal.")) or not self.is_config(config_path):
                result = super().load_config(config_path)
            else:
                with as_file(files(self.path) / self._normalize_file_name(config_path)) as path:
                    result = parse_config(self, read_text(path), path)
            self._results[key] = pickle.dumps(result)
        return pickle.loads(self._results[key])


@cache
def _list_package_folder(package: str, folder: tuple[str, ...]) -> frozenset[str]:
    return frozenset(entry.name for entry in files(package).joinpath(*folder).iterdir())


def to_fedlocal_config_source(source: Any) -> Any:
    """Return fedlocal's subclass in place of a Hydra config source for a folder or a package.

    The subclasses add text decoding, nesting limits and caching. Other sources are returned as is.
    """
    kind = {"file": FolderConfigSource, "pkg": CachedPackageSource}.get(source.scheme())
    return source if kind is None else kind(source.provider, source.full_path())


def parse_config(source: Any, text: str, path: Path) -> ConfigResult:
    """Parse the YAML `text` of the file `path` into a result of the Hydra config `source`.

    Raises:
        ValueError: The file is nested too deeply.
        yaml.YAMLError: The text is not valid YAML.
    """
    check_yaml_depth(_create_named_stream(text, path))
    config = OmegaConf.load(_create_named_stream(text, path))
    header = source._get_header_dict(text[:512])
    package = _parse_package_directive(text)
    # Hydra does not expand these two names, and ignores them below another comment.
    if package and "_group_" not in package and "_name_" not in package:
        header["package"] = package
    return ConfigResult(source.provider, f"{source.scheme()}://{source.path}", config, header)


def _create_named_stream(text: str, path: Path) -> io.StringIO:
    """Wrap a text in a stream with the name of its file, which YAML errors quote."""
    stream = io.StringIO(text)
    stream.name = str(path)
    return stream


def _parse_package_directive(text: str) -> str | None:
    """Return NAME from Hydra's `# @package NAME` header in a YAML text; None if there is none."""
    for line in text.splitlines():
        if found := _PACKAGE.fullmatch(line):
            return found[1]
        if not _PREAMBLE.fullmatch(line):
            break
    return None
