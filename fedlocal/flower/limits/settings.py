"""The keys of [allow] that fedlocal's ClientApp enforces. This module has only light imports."""

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from typing import Any

KEYS = ("epsilon", "delta", "least_rows", "require", "preparation", "fixed_weights")
# Key of the node's configuration in which the launcher passes the limits to the ClientApp.
LIMITS_CONFIG_KEY = "site-limits"
_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
REQUIREMENT = re.compile(rf"(\w+(?:\.\w+)*) *([<>]=(?= *{_NUMBER}$)|=(?![=<>])) *([^$\s][^$]*)")


@dataclass(frozen=True)
class Limits:
    """A site's limits on what runs may learn about its data; see `docs/deploy/site-rules.md`.

    Attributes:
        folder: The node's folder, which holds its records; "" if there are no limits.
        epsilon: Privacy budget over all runs; 0 for no budget.
        delta: The budget's delta.
        least_rows: Minimum number of rows on which a released score or loss is computed.
        require: Conditions on settings: KEY=VALUE, KEY>=NUMBER or KEY<=NUMBER.
        preparation: Path of the only preprocessing file that runs may use; "" for any.
        fixed_weights: Whether secure aggregation over the same sites must always use the same
            client weights.
    """

    folder: str = ""
    epsilon: float = 0.0
    delta: float = 0.0
    least_rows: int = 0
    require: tuple[str, ...] = ()
    preparation: str = ""
    fixed_weights: bool = False

    def list_active_keys(self) -> list[str]:
        """Return the keys that set a limit."""
        return [key for key in KEYS if getattr(self, key)]

    def to_json(self) -> str:
        """Serialize the limits for the node's configuration; `read_privacy_limits` parses them."""
        return json.dumps(asdict(self))


NO_LIMITS = Limits()


def read_privacy_limits(node_config: Mapping[str, Any]) -> Limits:
    """Parse the site's privacy limits from their JSON entry in Flower's node config.

    The process that starts the ClientApp adds this entry. Without it, no limit is set.
    """
    values = json.loads(node_config.get(LIMITS_CONFIG_KEY, "{}"))
    return Limits(**values | {"require": tuple(values.get("require", ()))})


def parse_privacy_limits(section: Mapping[str, Any], folder: Path) -> Limits:
    """Validate and return the privacy limits in the [allow] `section` of a site's node.toml.

    `folder` is the node's folder, against which a relative path is resolved.

    Raises:
        ValueError: A value is invalid, or a key lacks another key that it needs.
    """
    values = {key: section[key] for key in KEYS if key in section}
    if not values:
        return NO_LIMITS
    for key, value in values.items():
        is_valid, wanted = _CHECKS[key]
        if not is_valid(value):
            raise ValueError(f"allow.{key} must be {wanted}, got {value!r}")
    if values.keys() & {"epsilon", "delta"} and {"epsilon", "delta", "preparation"} - values.keys():
        raise ValueError(
            "a budget needs three keys under [allow], such as epsilon = 8, delta = 1e-5 and"
            ' preparation = "public.json"'
        )
    if values.get("fixed_weights") and not section.get("secure_aggregation"):
        raise ValueError("allow.fixed_weights needs secure_aggregation = true")
    if "preparation" in values:
        values["preparation"] = str(folder.absolute() / Path(values["preparation"]).expanduser())
    values["require"] = tuple(values.get("require", ()))
    return Limits(str(folder.absolute()), **values)


def _is_requirement_list(value: object) -> bool:
    """Return whether the value is a list of "KEY=VALUE", "KEY>=NUMBER" or "KEY<=NUMBER"."""
    return isinstance(value, list) and all(
        isinstance(one, str) and REQUIREMENT.fullmatch(one) for one in value
    )


_CHECKS = {
    "epsilon": (lambda x: type(x) in (int, float) and 0 < x < inf, "a number above 0"),
    "delta": (lambda x: type(x) is float and 0 < x < 1, "a number between 0 and 1, such as 1e-5"),
    "least_rows": (lambda x: type(x) is int and x > 0, "a whole number above 0, such as 20"),
    "require": (_is_requirement_list, 'a list of "KEY=VALUE", "KEY>=NUMBER" or "KEY<=NUMBER"'),
    "preparation": (lambda x: type(x) is str and x != "", 'a path, such as "public.json"'),
    "fixed_weights": (lambda x: type(x) is bool, "true or false"),
}
