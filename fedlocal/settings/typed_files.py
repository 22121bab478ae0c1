"""Find keys that nothing reads, and explain the usual mistakes in a user's config files."""

import re
from collections.abc import Collection
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.errors import CHOICE_LINES, HEADER_ADVICE, suggest_key
from fedlocal.settings.known_keys import read_top_level_names
from fedlocal.settings.option_files import list_installed_files
from fedlocal.settings.overrides import format_override_value
from fedlocal.settings.protocol import PUBLISHED_RECORD_KEY
from fedlocal.utils.run_warnings import get_logger

_SECTIONS = ("evaluate", "goal", "checkpoint")
# A run cannot do without these.
_NEEDED = (
    "uplink", "downlink", "model", "partition", "dataset", "strategy", "clock", "runtime",
    "evaluate", "goal",
)  # fmt: skip
# Keys that conf/config.yaml does not list.
_UNLISTED_KEYS = ("extensions", "scoring", PUBLISHED_RECORD_KEY)
log = get_logger(__name__)


def check_group_values(cfg: DictConfig) -> None:
    """Raise ValueError if a file has replaced the settings of a group by a name, or by nothing."""
    for group in dict.fromkeys([*read_top_level_names()[1], *_NEEDED]):
        if group == "experiment" or group not in cfg or OmegaConf.is_interpolation(cfg, group):
            continue
        value = cfg[group]
        # `metrics: false` turns them off.
        if isinstance(value, DictConfig) or (group == "metrics" and not value):
            continue
        if value is not None and group not in _SECTIONS:
            option = "'off'" if value is False else format_override_value(_to_plain(value))
            lines = CHOICE_LINES.format(group, option)
            raise ValueError(f'"{group}: {option}" in a file chooses no option; {lines}')
        if group in _NEEDED:
            raise ValueError(
                f'"{group}:" in a file has no keys; indent them below it, or delete that line'
            )


def explain_unread_key(cfg: DictConfig, key: str) -> str:
    """Return why a top-level key from a file has no effect, if it is dotted or has "="; or ""."""
    if "=" in key:
        return f'"{key}" in a file has no effect; write each setting as "KEY: VALUE"'
    if "." not in key or not (_is_section(key.partition(".")[0]) or key.startswith("hydra.")):
        return ""
    value = format_override_value(_to_plain(cfg)[key])
    lines = [f"{'  ' * depth}{name}:" for depth, name in enumerate(key.split("."))]
    quoted = ", ".join(f'"{line}"' for line in (*lines[:-1], f"{lines[-1]} {value}"))
    return f'"{key}: {value}" in a file has no effect; write the lines {quoted}'


def check_dotted_keys(cfg: DictConfig, accepted: Collection[str]) -> None:
    """Raise ValueError if a file's dotted key, such as `partition.alpha`, would be ignored.

    The `accepted` keys are those that the command sets too, or with which the run has begun.
    """
    for key, value in _to_plain(cfg).items():
        group, _, name = str(key).partition(".")
        if not name or key in accepted or not _is_section(group):
            continue
        if OmegaConf.select(cfg, key, throw_on_resolution_failure=False) != value:
            raise ValueError(explain_unread_key(cfg, key))


def _to_plain(value: Any) -> Any:
    return OmegaConf.to_container(value) if OmegaConf.is_config(value) else value


def check_top_level_keys(cfg: DictConfig) -> None:
    """Warn of the top-level keys that nothing reads; a user may add one just to tag a run.

    Raises:
        ValueError: A config group has settings, such as `rate.lr`, but no chosen option.
    """
    keys, groups = read_top_level_names()
    # The names of Hydra's folders may refer to a key.
    text = str(cfg) + str(HydraConfig.instance().cfg)
    for key in (key for key in map(str, cfg) if key not in _UNLISTED_KEYS):
        value = None if OmegaConf.is_interpolation(cfg, key) else cfg.get(key)
        if problem := explain_unread_key(cfg, key):
            log.warning("%s", problem)
        elif key not in (*keys, *groups) and not re.search(rf"\$\{{{re.escape(key)}(?!\w)", text):
            near = suggest_key(cfg, "", key, [*keys, *groups])
            log.warning("nothing reads the key %s%s", key, near)
        elif key in groups and key != "metrics" and isinstance(value, DictConfig):
            if "_target_" not in value.keys():
                raise ValueError(_explain_missing_option(key, value))


def _explain_missing_option(group: str, settings: DictConfig) -> str:
    """Return the message for settings without an option, as when `~rate` removes a recipe's."""
    given = "".join(f"{group}.{key} is set, but " for key in [*settings][:1])
    if group == "experiment":
        return f"{given}nothing reads it; {HEADER_ADVICE}"
    line = f"{given}no option of {group} is chosen; choose one with {group}=..."
    for neutral in ("none", "constant", "identity"):
        if f"{group}/{neutral}" in list_installed_files():
            return f"{line}; to turn off a recipe's {group}, write {group}={neutral}, not ~{group}"
    return line


def _is_section(name: str) -> bool:
    return name in (*read_top_level_names()[1], *_SECTIONS, "callbacks", "per_strategy")
