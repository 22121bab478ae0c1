"""OmegaConf resolvers for arithmetic and computed defaults, registered at import.

For example `${div:2,${add:${K},2}}`.
"""

import re
from collections.abc import Sequence
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.search import optimization_direction

# What a path, a shell or Windows may read as something else.
SPECIAL = re.compile(r"[^\w.-]+")
# Characters of a name in that of a folder.
LONGEST = 80


def records_folder(run: str) -> str | None:
    """Return the name of Hydra's own folder in that of a run; None keeps the records of a run."""
    return None if (Path(run) / "origin.json").exists() else ".hydra"


def as_ending(name: str | None) -> str:
    """Return a run's name as the end of a folder's name; "" if it has none.

    >>> as_ending("FedBN, 5 steps")
    '-FedBN_5_steps'
    """
    return f"-{SPECIAL.sub('_', str(name))[:LONGEST]}" if name else ""


def goal_metric(personal: Sequence[str] | None, buffers: str, clients: bool | None) -> str | None:
    """Return the accuracy that a goal and a search take by default; None leaves it to the method.

    Args:
        personal: Names of personal parameters.
        buffers: Treatment of the model's buffers.
        clients: Whether every client is evaluated on examples of its own; None for the default.
    """
    is_personal = bool(personal) or buffers == "personal"
    return "client_accuracy_mean" if is_personal and clients else None


def search_direction(metric: str | None, mode: str, *, _root_: DictConfig | None = None) -> str:
    """Return whether a search maximizes or minimizes the goal's metric."""
    return optimization_direction(DictConfig({}) if _root_ is None else _root_, metric, mode)


OmegaConf.register_new_resolver("mul", lambda a, b: a * b, replace=True)
OmegaConf.register_new_resolver("add", lambda a, b: a + b, replace=True)
OmegaConf.register_new_resolver("div", lambda a, b: a / b, replace=True)
OmegaConf.register_new_resolver("ceil_div", lambda a, b: -(-a // max(b, 1)), replace=True)
OmegaConf.register_new_resolver("floor_div", lambda a, b: a // max(b, 1), replace=True)
OmegaConf.register_new_resolver("goal_metric", goal_metric, replace=True)
OmegaConf.register_new_resolver("as_ending", as_ending, replace=True)
OmegaConf.register_new_resolver("search_direction", search_direction, replace=True)
OmegaConf.register_new_resolver("records_folder", records_folder, replace=True)
