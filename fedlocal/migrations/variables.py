"""Rename a user's variable to `own_NAME` if fedlocal has a key or a group NAME.

Up to 0.10, `+NAME=...` could define such a variable, and a sweep stored `${_own_.NAME}` for it.
"""

import re
from typing import Any

Content = dict[str, Any]

_GROUPS = "attack|availability|companion|correction|inner|mixing|outer_rate|privacy|sampling"
# One plus could also set these keys of fedlocal.
_SWITCHES = "batch_order|deterministic|stop_at_steps"
_KEYS = "accept|accumulate|baselines|name|redundancy|tune|tune_seeds"
_NAMES = rf"{_GROUPS}|{_SWITCHES}|{_KEYS}|scoring(?==[^{{])"
_ADDITION = re.compile(rf"(\++)({_NAMES})(\.[\w.]+)?=(.*)")
# A sweep puts a backslash before braces.
_REFERENCE = r"(\$\\?{{)(?:_own_\.)?{}\b"


def rename_variables(stored: Content) -> Content:
    """Return the `overrides` of a run or a sweep, and any `config`, with the variables renamed."""
    overrides, config = stored.get("overrides", []), stored.get("config", {})
    for addition in filter(None, map(_ADDITION.fullmatch, overrides)):
        if _is_variable(addition, "\n".join(overrides), config):
            stored = _rename_variable(stored, addition)
    return stored


def _is_variable(addition: re.Match[str], command: str, config: Content) -> bool:
    """Return whether an override added a variable. A run's references may have been resolved."""
    plus, name, subkey, value = addition.groups()
    if re.search(rf"(?m)^{name}[.=]", command):
        return False
    if re.search(rf"(?m)^(?!name=|tracking).*{_REFERENCE.format(name)}", command):
        return True
    if subkey or value.startswith("{"):
        return name in config and "_target_" not in str(config[name])
    if re.fullmatch(_SWITCHES, name):
        return name in config and config[name] != _parse_value(value)
    return plus == "+" or f"_own_{name}_" in config


def _rename_variable(stored: Content, addition: re.Match[str]) -> Content:
    _, name, subkey, text = addition.groups()
    key, reference, config = f"own_{name}", _REFERENCE.format(name), dict(stored.get("config", {}))
    overrides = [re.sub(reference, rf"\1{key}", one) for one in stored["overrides"]]
    is_group = re.fullmatch(_GROUPS, name) is not None
    # An option of the user's group NAME stays in its folder.
    is_value = re.search(rf"{{{key}\\?}}", " ".join(overrides)) or not text[:1].isalpha()
    is_option = is_group and not (subkey or is_value) and isinstance(config.get(name, {}), dict)
    added = f"{name}@{key}" if is_option else key
    overrides = [re.sub(rf"^(\++){name}(?=[.=])", rf"\1{added}", one) for one in overrides]
    if name in config and (is_group or subkey or config[name] == _parse_value(text)):
        config[key] = config.pop(name)
    elif config and not (is_group or subkey):
        # The configuration has the value of fedlocal's key.
        config[key] = _parse_value(text)
    return stored | {"overrides": overrides} | ({"config": config} if config else {})


def _parse_value(text: str) -> Any:
    # A user's own training loop imports this package, and needs no OmegaConf.
    from omegaconf import OmegaConf

    parsed: Any = OmegaConf.to_container(OmegaConf.from_dotlist([f"value={text}"]))
    return parsed["value"]
