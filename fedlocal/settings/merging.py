"""Let Hydra merge the files of the chosen options, once for each set of choices."""

import pickle
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.resources import files as locate_package
from pathlib import Path
from typing import Any, NamedTuple

from hydra.core.config_loader import ConfigLoader
from hydra.errors import ConfigCompositionException, MissingConfigException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from fedlocal.migrations import read_stored
from fedlocal.settings.hydra_state import initialize_hydra_temporarily
from fedlocal.settings.known_keys import parse_import_path
from fedlocal.settings.option_files import (
    USER,
    OptionFiles,
    OptionSource,
    format_choice_key,
    read_changed_files,
)
from fedlocal.settings.overrides import (
    PLACE_KEYS,
    SEARCH_PATH,
    STORED_CONF_KEY,
    STORED_RUN_KEY,
    override_key,
    parse_override,
)
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.published import PUBLISHED

# Hydra's message on a nested choice without a place, with the experiment that makes it, if any.
UNUSED_CHOICE = re.compile(r"(?:In 'experiment/(.+)': )?Could not override '(\w+@\w+(?:\.\w+)+)'")


class ConfigFile(NamedTuple):
    """One of the YAML files from which Hydra composes a configuration.

    Attributes:
        path: Its name, such as "model/cnn".
        settings: The values that it sets, by their dotted keys in the whole configuration.
        choices: The option that its defaults list selects for each config group.
        own_text: Its text if it is the user's; otherwise None.
    """

    path: str
    settings: Mapping[str, Any]
    choices: Mapping[str, Any]
    own_text: str | None

    @property
    def is_experiment(self) -> bool:
        return self.path.startswith("experiment/")

    @property
    def is_recipe(self) -> bool:
        """True if the file reproduces a paper."""
        return f"{PUBLISHED}.recipe" in self.settings

    @property
    def is_builtin_option(self) -> bool:
        """True if the file is fedlocal's option of a component, such as "model/cnn"."""
        is_dotted = parse_import_path(*self.path.partition("/")[::2]) is not None
        is_option = "/" in self.path and not (self.is_experiment or is_dotted)
        return is_option and self.own_text is None


class Merged(NamedTuple):
    """The result of a merge.

    Attributes:
        pickled: The configuration; pickled, since it takes ten times the memory otherwise.
        files: Its files, in the order in which they were merged.
        hidden: An experiment's nested choices for which the chosen options have no place.
    """

    pickled: bytes
    files: list[ConfigFile]
    hidden: tuple[str, ...]

    def copy_config(self) -> DictConfig:
        return pickle.loads(self.pickled)


# A merge takes 0.2 s, and a copy of its result 2 ms.
_merges = dict[tuple[OptionFiles, tuple[str, ...]], Merged]()


def locate_option_files(overrides: Sequence[str]) -> OptionFiles:
    """Return the places of config files that a command's overrides name."""
    values = {
        key: parse_override(one).value()
        for one in overrides
        if (key := override_key(one)) in PLACE_KEYS
    }
    places = values.get(SEARCH_PATH, [])
    if not isinstance(places, list):
        raise ValueError(f"{SEARCH_PATH} must be a list, as in '{SEARCH_PATH}=[file://conf]'")
    found = OptionFiles(folders=tuple(_locate_folder(str(one)) for one in places))
    if STORED_CONF_KEY in values:
        found = replace(found, stored=read_changed_files(Path(str(values[STORED_CONF_KEY]))))
    # The other hosts of a distributed run may lack the run's folder.
    if (origin := Path(str(values.get(STORED_RUN_KEY, "")))).is_file():
        found = replace(found, kept=tuple(read_stored("origin", origin).get("options", {}).items()))
    return found


def _locate_folder(place: str) -> Path:
    if not place.startswith("pkg://"):
        return Path(place.removeprefix("file://")).absolute()
    try:
        return Path(str(locate_package(place.removeprefix("pkg://").replace("/", "."))))
    except ImportError as error:
        raise ValueError(f"{SEARCH_PATH} has {place}, which cannot be imported: {error}") from error


def merge_files(files: OptionFiles, choices: Sequence[str]) -> Merged:
    """Return the merged files for overrides that choose options, such as "model=cnn"."""
    key = files, tuple(choices)
    merged = _merges.get(key)
    if merged is None or any(files.read_own(one.path) != one.own_text for one in merged.files):
        merged = _merges[key] = _merge_without_unused_choices(files, [*choices])
    return merged


def _merge_without_unused_choices(files: OptionFiles, choices: list[str]) -> Merged:
    """Merge without an experiment's choices inside options that the user has replaced.

    For example, `partition=iid` has no place for `override /partition@partition.base: shards`.
    """
    try:
        return _merge_with_hydra(files, choices)
    except ConfigCompositionException as error:
        experiment, choice = m.groups() if (m := UNUSED_CHOICE.match(str(error))) else (None, "")
        if experiment is None or choice in files.hidden:
            raise
    # The experiment's own mistakes stay errors.
    _merge_with_hydra(replace(files, hidden=()), [f"experiment={experiment}"])
    return _merge_without_unused_choices(replace(files, hidden=(*files.hidden, choice)), choices)


def _merge_with_hydra(files: OptionFiles, choices: list[str]) -> Merged:
    with initialize_hydra_temporarily() as loader:
        source = next(one for one in loader.get_sources() if isinstance(one, OptionSource))
        source.files = files
        try:
            cfg = loader.load_configuration("config", choices, RunMode.RUN)
        except MissingConfigException as error:
            # Hydra gives no options for an entry of a list, as in metrics=[a,b].
            group = str(error.missing_cfg_file).rpartition("/")[0]
            error.options = error.options or (group and loader.get_group_options(group)) or None
            raise
        except RecursionError:
            raise ValueError(
                "the configuration is nested too deeply: check the dots of its keys, its"
                " references ${...}, and whether a file includes itself"
            ) from None
        entries = loader.compute_defaults_list("config", choices, RunMode.RUN).defaults
        merged = [_describe_file(loader, files, one.config_path, one.package) for one in entries]
    return Merged(pickle.dumps(cfg), merged, files.hidden)


def _describe_file(loader: ConfigLoader, files: OptionFiles, path: str, package: str) -> ConfigFile:
    if path.startswith("hydra/"):
        return ConfigFile(path, {}, {}, files.read_own(path))
    loaded = next(one for one in loader.get_sources() if one.is_config(path)).load_config(path)
    content: Any = OmegaConf.to_container(loaded.config)
    defaults = content.pop("defaults", ()) if isinstance(content, dict) else ()
    entries = (one for one in defaults if isinstance(one, dict))
    choices = {format_choice_key(one): name for one in entries for name in one.values()}
    settings = flatten({package: content} if package else content)
    own_text = files.read_own(path) if loaded.provider == USER else None
    return ConfigFile(path, settings, choices, own_text)
