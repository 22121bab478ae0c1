"""OmegaConf resolvers for arithmetic and computed defaults.

For example `${div:2,${add:${K},2}}`.
"""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, ListConfig, OmegaConf

from fedlocal.config.search import choose_search_direction
from fedlocal.utils.run_layout import HYDRA_RECORDS, ORIGIN

# Characters that are special in a path, in a shell or on Windows.
SPECIAL_CHARACTERS = re.compile(r"[^\w.-]+")
# Maximum length of a run's name within its folder name.
MAX_NAME_LENGTH = 80


def choose_records_folder(run_folder: str) -> str | None:
    """Return Hydra's output subfolder; None for an existing run, to preserve its records."""
    return None if (Path(run_folder) / ORIGIN).exists() else HYDRA_RECORDS


def format_folder_suffix(name: str | None) -> str:
    """Return a run's name as a safe suffix for its folder name; "" if the run has no name.

    >>> format_folder_suffix("FedBN, 5 steps")
    '-FedBN_5_steps'
    """
    return f"-{SPECIAL_CHARACTERS.sub('_', str(name))[:MAX_NAME_LENGTH]}" if name else ""


def choose_default_goal_metric(
    personal: Sequence[str] | None, buffers: str, clients: bool | None
) -> str | None:
    """Return the default metric of goals and searches; None leaves the choice to the strategy.

    Args:
        personal: Names of personal parameters.
        buffers: Treatment of the model's buffers.
        clients: Whether every client is evaluated on examples of its own; None for the default.
    """
    is_personal = bool(personal) or buffers == "personal"
    return "client_accuracy_mean" if is_personal and clients else None


def resolve_search_direction(
    metric: str | None, mode: str, *, _root_: DictConfig | None = None
) -> str:
    """Return whether a search maximizes or minimizes the goal's metric."""
    return choose_search_direction(DictConfig({}) if _root_ is None else _root_, metric, mode)


RESOLVERS: dict[str, Callable[..., Any]] = {
    "mul": lambda a, b: a * b,
    "add": lambda a, b: a + b,
    "div": lambda a, b: a / b,
    "ceil_div": lambda a, b: -(-a // max(b, 1)),
    "floor_div": lambda a, b: a // max(b, 1),
    "goal_metric": choose_default_goal_metric,
    "as_ending": format_folder_suffix,
    "search_direction": resolve_search_direction,
    "records_folder": choose_records_folder,
}
_NAMESPACE = "fedlocal."
# The beginning of a call of one of them. An odd number of backslashes escapes it.
_CALL = re.compile(rf"(?<!\\)((?:\\\\)*\$\{{\s*)(?=(?:{'|'.join(RESOLVERS)})\s*:)")


def register_resolvers(namespace: str = "") -> None:
    """Register the resolvers with OmegaConf, in place of any others of the same names."""
    for name, resolver in RESOLVERS.items():
        OmegaConf.register_new_resolver(namespace + name, resolver, replace=True)


def qualify_resolvers(cfg: DictConfig) -> None:
    """Rewrite `${div:...}` as `${fedlocal.div:...}`, which no resolver of the caller can replace.

    OmegaConf looks up a resolver whenever a value is read, long after composition.

    >>> cfg = OmegaConf.create({"a": [{"b": "${div:1,${add:1,3}}"}]})
    >>> qualify_resolvers(cfg)
    >>> cfg, cfg.a[0].b
    ({'a': [{'b': '${fedlocal.div:1,${fedlocal.add:1,3}}'}]}, 0.25)
    """
    register_resolvers(_NAMESPACE)
    _qualify_node(cfg, OmegaConf.to_container(cfg, resolve=False))


def _qualify_node(node: DictConfig | ListConfig, unresolved: Any) -> None:
    """Prefix the resolver calls in a node with "fedlocal.", recursively and in place.

    `unresolved` is the node as plain containers.
    """
    for key, value in unresolved.items() if isinstance(unresolved, dict) else enumerate(unresolved):
        if isinstance(value, dict | list):
            _qualify_node(node[key], value)
        elif isinstance(value, str) and _CALL.search(value):
            node[key] = _CALL.sub(rf"\1{_NAMESPACE}", value)
