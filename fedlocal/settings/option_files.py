"""The YAML files that Hydra composes: the user's, those that a sweep has stored, and fedlocal's.

A sweep composes its jobs from its own copy of conf/, also after an upgrade. An override of Hydra
names the copy, so it reaches the jobs of every sweeper and launcher.
"""

import io
import json
import pickle
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib.resources import files
from pathlib import Path
from typing import Any

from hydra.core.object_type import ObjectType
from hydra.plugins.config_source import ConfigResult, ConfigSource
from omegaconf import OmegaConf

from fedlocal.migrations import FORMAT, read_stored, upgrade
from fedlocal.migrations.settings import complete_first_snapshot
from fedlocal.migrations.weights import keep_weights_of_sweep
from fedlocal.settings.known_keys import parse_import_path
from fedlocal.settings.overrides import check_yaml_depth
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import SWEEP
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.source_code import __version__

# The provider of the user's files.
USER = "user"
# Hydra's header `# @package NAME`, below any comments, directives and start of the document.
_PACKAGE = re.compile(r"(?:(?:\s*#.*|%.*|---.*|\s*)\n)*?(?:---)?\s*#\s*@package\s+(\S+)\s*$", re.M)
# The option that `group=module.Name` extends, if it is not `own`.
_PARENT_OPTIONS = {
    "rate": "constant",
    "period": "constant",
    "uplink": "identity",
    "downlink": "identity",
}

# Pairs of a file's path in its config folder, such as "model/cnn", and its text.
Texts = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class OptionFiles:
    """The places of config files. Each attribute precedes the next, and conf/ is last.

    Attributes:
        kept: The user's files as a stored run has read them.
        folders: The user's folders.
        stored: Files of a sweep's copy of conf/ that differ from the installed ones.
        hidden: Nested choices to leave out of experiments, as in "partition@partition.base".
    """

    kept: Texts = ()
    folders: tuple[Path, ...] = ()
    stored: Texts = ()
    hidden: tuple[str, ...] = ()

    def has_file(self, path: str) -> bool:
        """Return whether any place has a file."""
        is_own = path in dict(self.kept) or self.find_own(path) is not None
        return is_own or self.read_builtin(path) is not None

    def read_own(self, path: str) -> str | None:
        """Return the text of a user's file; None if there is none."""
        if (text := dict(self.kept).get(path)) is not None:
            return text
        file = self.find_own(path)
        return None if file is None else read_text(file)

    def find_own(self, path: str) -> Path | None:
        """Return a file in the user's folders. Only an option can replace a built-in file."""
        if "/" not in path and path in list_installed_files():
            return None
        return next(filter(Path.is_file, (one / f"{path}.yaml" for one in self.folders)), None)

    def read_builtin(self, path: str) -> str | None:
        """Return the text of one of fedlocal's files; None if there is none."""
        if (text := dict(self.stored).get(path)) is not None:
            return text
        if path in list_installed_files():
            return read_installed_file(path)
        group, _, option = path.partition("/")
        target = parse_import_path(group, option)
        return None if target is None else _write_dotted_option(group, target)

    def list_entries(self, group: str) -> Iterator[str]:
        """Yield the options and subgroups of a group; "" is the top level."""
        prefix = group and f"{group}/"
        for path in (*dict(self.kept), *dict(self.stored), *list_installed_files()):
            if path.startswith(prefix):
                yield path.removeprefix(prefix).partition("/")[0]
        for folder in self.folders:
            yield from (one.name.removesuffix(".yaml") for one in (folder / group).glob("*"))

    def is_group(self, path: str) -> bool:
        """Return whether a path names a folder of options."""
        names = (*dict(self.kept), *dict(self.stored))
        return (
            path in ("", *_list_installed_groups())
            or any(name.startswith(f"{path}/") for name in names)
            or any((folder / path).is_dir() for folder in self.folders)
        )


class OptionSource(ConfigSource):
    """Hydra's access to `OptionFiles`, in place of the package fedlocal.conf."""

    files = OptionFiles()

    @staticmethod
    def scheme() -> str:
        return "fedlocal"

    def available(self) -> bool:
        return True

    def is_group(self, config_path: str) -> bool:
        return self.files.is_group(config_path)

    def is_config(self, config_path: str) -> bool:
        return self.files.has_file(config_path.removesuffix(".yaml"))

    def list(self, config_path: str, results_filter: ObjectType | None) -> list[str]:
        return [
            name
            for name in sorted({*self.files.list_entries(config_path)} - {"__pycache__"})
            for path in [f"{config_path}/{name}".lstrip("/")]
            if (results_filter != ObjectType.CONFIG and self.is_group(path))
            or (results_filter != ObjectType.GROUP and self.is_config(path))
        ]

    def load_config(self, config_path: str) -> ConfigResult:
        path = config_path.removesuffix(".yaml")
        own = self.files.read_own(path)
        text = (self.files.read_builtin(path) if own is None else own) or ""
        config = pickle.loads(_parse_yaml(text, str(self.files.find_own(path) or f"{path}.yaml")))
        if self.files.hidden and path.startswith("experiment/") and "defaults" in config:
            entries: Any = OmegaConf.to_container(config.defaults)
            config.defaults = [x for x in entries if format_choice_key(x) not in self.files.hidden]
        header = _PACKAGE.match(text.replace("\r", ""))
        # Hydra does not expand these two names.
        package = header[1] if header and not re.search("_group_|_name_", header[1]) else None
        provider = self.provider if own is None else USER
        return ConfigResult(provider, self.full_path(), config, {"package": package})


@lru_cache(1024)
def _parse_yaml(text: str, file_name: str) -> bytes:
    """Return the content of a config file, pickled so that each caller gets its own copy.

    Raises:
        ValueError: It is nested too deeply.
        yaml.YAMLError: The text is not valid YAML.
    """
    stream = io.StringIO(text)
    # YAML's errors quote it.
    stream.name = file_name
    check_yaml_depth(stream)
    stream.seek(0)
    return pickle.dumps(OmegaConf.load(stream))


def format_choice_key(entry: Any) -> str:
    """Return the group for which an entry of a defaults list chooses an option; "" for a file.

    >>> entries = {"override /model@_global_.model": "cnn"}, {"/partition@partition.base": "iid"}
    >>> [*map(format_choice_key, entries)]
    ['model', 'partition@partition.base']
    """
    if not isinstance(entry, dict) or not entry:
        return ""
    group, _, package = str(next(iter(entry))).split()[-1].lstrip("/").partition("@")
    package = package.removeprefix("_global_.")
    return f"{group}@{package}" if "." in package else group


@cache
def list_installed_files() -> dict[str, Path]:
    """Return the files of conf/ by their paths in it, in their spelling on every file system."""
    root = Path(str(files("fedlocal.conf")))
    found = sorted(root.glob("**/[!.]*.yaml"))
    return {file.relative_to(root).as_posix().removesuffix(".yaml"): file for file in found}


@cache
def read_installed_file(path: str) -> str:
    """Return the text of a file in conf/."""
    return read_text(list_installed_files()[path])


@cache
def _list_installed_groups() -> set[str]:
    return {path.rpartition("/")[0] for path in list_installed_files()} | {"hydra"}


def _write_dotted_option(group: str, target: str) -> str:
    """Return the YAML text of the option `group=module.Name`."""
    if group == "metrics":
        return f"{target.rpartition('.')[2]}: {{_target_: {target}}}"
    parent = _PARENT_OPTIONS.get(group, "own")
    defaults = f"defaults: [{parent}, _self_]\n" * (f"{group}/{parent}" in list_installed_files())
    if parent == "identity":
        return f"{defaults}error_feedback: null\ncompressor: {{_target_: {target}}}"
    return f"{defaults}_target_: {target}"


def save_config_snapshot(path: Path) -> None:
    """Save the files of conf/, without Hydra's own settings, as one JSON file."""
    names = (name for name in list_installed_files() if not name.startswith("hydra"))
    texts = {f"{name}.yaml": read_installed_file(name) for name in names}
    content = {"format": FORMAT, "fedlocal": __version__, "shares_hold_out": True, "files": texts}
    content = complete_first_snapshot(content, path.with_name(SWEEP))
    content = keep_weights_of_sweep(content, path.with_name(SWEEP))
    write_atomically(path, json.dumps(content, indent=1) + "\n")


def shares_hold_out(path: Path) -> bool:
    """Return whether the sweep of this snapshot gives all its jobs the same hold-out."""
    return not path.exists() or read_stored("stored_conf", path)["shares_hold_out"]


def read_changed_files(path: Path) -> Texts:
    """Return the files of a snapshot whose settings differ from the installed ones."""
    advice = "restore it, or delete it to use the installed defaults and recipes"
    with wrap_parse_errors(path, "the defaults and recipes of a sweep", advice):
        return _compare_with_installed(path.read_bytes(), path)


@lru_cache(4)
def _compare_with_installed(snapshot: bytes, path: Path) -> Texts:
    changed = dict[str, str]()
    for name, text in upgrade("stored_conf", json.loads(snapshot), path)["files"].items():
        name = name.removesuffix(".yaml")
        present = read_installed_file(name) if name in list_installed_files() else ""
        if text == present:
            continue
        stored: Any = OmegaConf.to_container(pickle.loads(_parse_yaml(text, name)))
        installed: Any = OmegaConf.to_container(pickle.loads(_parse_yaml(present, name)))
        if name == "config":
            # The stored values and choices win. The keys and groups that the copy lacks, and the
            # whole section `hydra`, come from the installed file.
            chosen = {(*one,): one for one in stored["defaults"] if isinstance(one, dict)}
            defaults = [chosen.get((*one,), one) for one in installed["defaults"]]
            merged: Any = OmegaConf.to_container(OmegaConf.merge(installed, stored))
            stored = merged | {"defaults": defaults, "hydra": installed["hydra"]}
            text = OmegaConf.to_yaml(stored)
        if stored != installed:
            changed[name] = text
    return tuple(changed.items())
