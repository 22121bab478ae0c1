"""Classify the entries of `client.state` or `server.state` as plain data or objects from setup."""

from collections.abc import Iterator
from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from fedlocal.methods.containers import MUTABLE_TYPES, describe_container_type
from fedlocal.methods.loading import is_client_loader_or_dataset
from fedlocal.methods.setup_objects import (
    has_state_dict,
    iter_items_with_paths,
    read_attributes_to_save,
)
from fedlocal.methods.state_writer import read_rng_state


def must_be_created_in_setup(value: Any) -> bool:
    """Return whether a value in `client.state` or `server.state` must come from a setup hook.

    Plain data can be rebuilt from a saved state. Functions, random generators, the client's data
    loaders and instances of custom classes cannot, so `setup_client` or `setup_server` must create
    them.
    """
    if isinstance(value, MUTABLE_TYPES):
        return describe_container_type(value) is None
    if is_client_loader_or_dataset(value):
        return True
    if isinstance(value, FunctionType | RemovableHandle) or read_rng_state(value) is not None:
        return True
    return not isinstance(value, tuple) and read_attributes_to_save(value) is not None


def select_stateful_objects(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the modules, optimizers, schedulers and trained tensors among (path, value) pairs."""
    optimizers = (one for _, one in entries if isinstance(one, torch.optim.Optimizer))
    optimized = {id(p) for one in optimizers for group in one.param_groups for p in group["params"]}

    def is_object(value: Any) -> bool:
        if isinstance(value, Tensor):
            return id(value) in optimized or (value.requires_grad and value.is_leaf)
        return not isinstance(value, MUTABLE_TYPES | tuple) and has_state_dict(value)

    return {path: one for path, one in entries if is_object(one)}


def list_nested_values(
    value: Any, access_path: str, seen_ids: set[int]
) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for a value and, recursively, for all items of its containers.

    `access_path` is the expression that leads to `value`, such as "client.state". Objects whose
    `id()` is in `seen_ids` are skipped, and each yielded object's id is added to `seen_ids`.
    """
    if id(value) not in seen_ids:
        seen_ids.add(id(value))
        yield access_path, value
        if isinstance(value, MUTABLE_TYPES | tuple):
            for item_path, item in iter_items_with_paths(value, access_path):
                yield from list_nested_values(item, item_path, seen_ids)
