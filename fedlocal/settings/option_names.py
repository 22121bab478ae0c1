"""Name each config group of a run by the component that was built.

Hydra records the chosen option, but a command or a file may replace that option's `_target_`. The
group then gets the name of the option that has this component, or else its import path, which is
also an option: `strategy=mine.ours`.
"""

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

import yaml

from fedlocal.settings.known_keys import parse_import_path
from fedlocal.utils.files.reading import read_text
from fedlocal.utils.flat_config import flatten

# The option of a group whose `_target_` the user gives.
CUSTOM_OPTION = "own"
LINKS = ("uplink", "downlink")
_LINK_TARGET = "fedlocal.slots.compress.link"
# They say where a run executes and is recorded, and a resume may change them.
_UNNAMED_GROUPS = ("runtime", "tracking")


def name_built_options(choices: Mapping[str, str], config: Mapping[str, Any]) -> dict[str, str]:
    """Return the `choices` of a run, with a new name for each option whose component is replaced.

    >>> config = {"strategy": {"_target_": "strategies.vrl_sgd"}, "model": {"_target_": "net.Big"}}
    >>> name_built_options({"strategy": "local_sgd", "model": "mlp"}, config)
    {'strategy': 'vrl_sgd', 'model': 'net.Big'}
    """
    return {
        group: _name_option(group, option, settings)
        if isinstance(settings := config.get(group), Mapping) and group not in _UNNAMED_GROUPS
        else option
        for group, option in choices.items()
    }


def spell_out_custom_options(
    choices: Mapping[str, str], config: Mapping[str, Any]
) -> dict[str, str]:
    """Return the `choices` of a run, with the import path in place of each option `own`."""
    return {
        group: (option == CUSTOM_OPTION and _get_target(config.get(group) or {})) or option
        for group, option in choices.items()
    }


def _name_option(group: str, option: str, settings: Mapping[str, Any]) -> str:
    """Return the option, or the import path, that describes a group with these `settings`."""
    target = _get_target(settings)
    defaults = _read_option(group, option)
    expected = parse_import_path(group, option) or _get_target(defaults)
    # One target builds all networks of a library, and options such as resnet18 choose one.
    is_same = target == expected and (
        group != "model" or defaults.get("name", "???") in ("???", settings.get("name"))
    )
    if is_same or not target or expected in ("", "???"):
        return option
    values = flatten(dict(settings))

    def rank(other: str) -> tuple[int, bool]:
        written = flatten(_read_option(group, other)).items()
        literal = ((key, one) for key, one in written if one != "???" and "${" not in str(one))
        # An option that only adds settings in other groups, as fedbn does, is not implied.
        is_alias = other != target.rpartition(".")[2]
        return sum(values.get(key, one) != one for key, one in literal), is_alias

    others = sorted(file.stem for file in _get_folder(group).glob("*.yaml"))
    matching = [other for other in others if _get_target(_read_option(group, other)) == target]
    return min(matching, key=rank, default=target)


def _get_target(settings: Mapping[str, Any]) -> str:
    """Return the import path of a group's component, which for a link is its compressor."""
    is_link = settings.get("_target_") == _LINK_TARGET
    component = settings.get("compressor") if is_link else settings
    return str(component.get("_target_", "")) if isinstance(component, Mapping) else ""


@cache
def _read_option(group: str, option: str) -> dict[str, Any]:
    """Return the settings that a built-in option gives its group; {} for any other option."""
    file = _get_folder(group) / f"{option}.yaml"
    if not (group.isidentifier() and str(option).isidentifier() and file.is_file()):
        return {}
    text = read_text(file)
    content = yaml.safe_load(text) or {}
    settings = dict[str, Any]()
    for parent in content.pop("defaults", ()):
        if isinstance(parent, str) and parent != "_self_":
            settings |= _read_option(group, parent.partition("@")[0])
    return settings | (content.get(group, {}) if "@package _global_" in text else content)


def _get_folder(group: str) -> Path:
    return Path(str(files("fedlocal.conf"))) / group
