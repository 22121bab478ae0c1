"""Explain the usual mistakes in an experiment file, with the lines that Hydra expects."""

import re
from collections.abc import Collection
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.known_keys import read_top_level_names
from fedlocal.config.overrides import format_override_value

HEADER_ADVICE = 'an experiment file must begin with the line "# @package _global_"'
_SECTIONS = ("evaluate", "goal", "checkpoint")
# A run cannot do without these.
_NEEDED = (
    "uplink", "downlink", "model", "partition", "dataset", "strategy", "clock", "runtime",
    "evaluate", "goal",
)  # fmt: skip
_CHOICE_LINES = 'write the lines "defaults:" and "  - override /{}: {}"'
# Parts of Hydra's messages, and the advice for each.
_ADVICE = {
    r"Could not override '\w+@experiment\.": HEADER_ADVICE,
    r"': Could not (find|override) 'experiment/\w+[/@]|defaults must be a list": (
        f"to choose an option, {_CHOICE_LINES.format('GROUP', 'OPTION')}"
    ),
    "Unsupported item value in defaults : bool": 'write an option such as off in quotes: "off"',
    r"(?s)In 'experiment/.*Cannot merge DictConfig with ListConfig": (
        'to sweep over options, write a line such as "strategy: fedavg,vrl_sgd" under "hydra:",'
        ' "sweeper:" and "params:"'
    ),
}


def find_file_advice(message: str) -> str:
    """Return the advice for an error message of Hydra about a file; "" if there is none."""
    return next((advice for part, advice in _ADVICE.items() if re.search(part, message)), "")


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
            lines = _CHOICE_LINES.format(group, option)
            raise ValueError(f'"{group}: {option}" in a file chooses no option; {lines}')
        if group in _NEEDED:
            raise ValueError(
                f'"{group}:" in a file has no keys; indent them below it, or delete that line'
            )


def explain_unread_key(cfg: DictConfig, key: str) -> str:
    """Return why a top-level key from a file has no effect, if it is dotted or has "="; or ""."""
    if "=" in key:
        return f'"{key}" in a file has no effect; write each setting as "KEY: VALUE"'
    if key.partition(".")[0] not in (*_list_groups(), "per_strategy", "hydra") or "." not in key:
        return ""
    value = format_override_value(_to_plain(cfg)[key])
    lines = [f"{'  ' * depth}{name}:" for depth, name in enumerate(key.split("."))]
    quoted = ", ".join(f'"{line}"' for line in (*lines[:-1], f"{lines[-1]} {value}"))
    return f'"{key}: {value}" in a file has no effect; write the lines {quoted}'


def check_dotted_keys(cfg: DictConfig, accepted: Collection[str]) -> None:
    """Raise ValueError if a file's dotted key, such as `partition.alpha`, would be ignored.

    Args:
        cfg: The configuration of a run.
        accepted: The keys that the command line sets too, or with which the run has begun.
    """
    for key, value in _to_plain(cfg).items():
        group, _, name = str(key).partition(".")
        if not name or key in accepted or group not in (*_list_groups(), "per_strategy"):
            continue
        if OmegaConf.select(cfg, key, throw_on_resolution_failure=False) != value:
            raise ValueError(explain_unread_key(cfg, key))


def _list_groups() -> tuple[str, ...]:
    return (*read_top_level_names()[1], *_SECTIONS, "callbacks")


def _to_plain(value: Any) -> Any:
    return OmegaConf.to_container(value) if OmegaConf.is_config(value) else value
