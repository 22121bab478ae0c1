"""The client hyperparameters of a strategy that may differ between the runs of a batch."""

from collections.abc import Hashable, Iterator, Sequence
from copy import copy
from dataclasses import fields, is_dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.runtime.changed_values import read_scalar_module_attributes
from fedlocal.slots.component import Component
from fedlocal.slots.custom import is_in_fedlocal_package
from fedlocal.slots.strategy import Strategy

# Names of fields from the strategy down to one of them.
FieldPath = tuple[str, ...]

# Slots of a client's round; the others belong to the server.
CLIENT_SLOTS = ("inner", "correction", "uplink", "mixing", "companion")


class VaryingAndFixedSettings(NamedTuple):
    """A strategy's client-side settings, split by whether runs that train together may differ.

    A sweep can train the clients of several runs in one vmap batch. The keys are attribute paths in
    the strategy, such as ("inner", "lr").

    Attributes:
        varying: Hyperparameters that may differ between the runs of a batch.
        fixed: Fingerprints of the values that must be equal in all runs of a batch.
    """

    varying: dict[FieldPath, float]
    fixed: dict[FieldPath, Hashable]


def split_varying_and_fixed_settings(strategy: Strategy) -> VaryingAndFixedSettings:
    """Split a strategy's client-side settings into varying hyperparameters and fixed values.

    Runs of a sweep can train their clients in one vmap batch only if their fixed values are equal.

    >>> from strategies import fedprox
    >>> split_varying_and_fixed_settings(fedprox(lr=0.1, mu=0.5)).varying
    {('inner', 'lr'): 0.1, ('correction', 'mu'): 0.5}
    """
    client_fields = VaryingAndFixedSettings({}, {})
    for slot in CLIENT_SLOTS:
        for path, value, may_vary in _iter_nested_fields(getattr(strategy, slot), (slot,)):
            if may_vary and isinstance(value, int | float):
                client_fields.varying[path] = float(value)
            else:
                client_fields.fixed[path] = _fingerprint_value(value)
    return client_fields


def replace_hyperparameters(
    strategy: Strategy, paths: Sequence[FieldPath], values: Sequence[Tensor]
) -> Strategy:
    """Return a copy of a strategy in which the attribute at `paths[i]` is the tensor `values[i]`.

    This lets vmap vary hyperparameters. The components' checks expect numbers, and are bypassed.
    """
    for path, value in zip(paths, values, strict=True):
        strategy = _replace_nested_field(strategy, path, value)
    return strategy


def _iter_nested_fields(owner: Any, path: FieldPath) -> Iterator[tuple[FieldPath, Any, bool]]:
    """Yield (attribute path, value, may_vary) for each field of a dataclass, recursively.

    Each dataclass first yields its own type; `path` is the path of `owner`. `may_vary` is True for
    a component's `batched_fields`, which may differ between runs that train in one batch.
    """
    yield path, type(owner), False
    if owner is None:
        return
    varying_names = owner.batched_fields if isinstance(owner, Component) else ()
    for name in _list_attribute_names(owner):
        value = getattr(owner, name)
        field_path = (*path, name)
        if is_dataclass(value) and not isinstance(value, type):
            yield from _iter_nested_fields(value, field_path)
        else:
            yield field_path, value, name in varying_names


def _list_attribute_names(owner: Any) -> list[str]:
    """Return the names of a dataclass's fields, and of attributes set by a custom `__init__`."""
    names = [field.name for field in fields(owner)]
    if is_in_fedlocal_package(type(owner)):
        return names
    others = (name for name in getattr(owner, "__dict__", ()) if name not in names)
    return names + [
        n for n in others if not isinstance(getattr(type(owner), n, None), cached_property)
    ]


def _fingerprint_value(value: Any) -> Hashable:
    """Return a hashable key for comparing values, with the full contents of arrays and modules.

    A repr alone would omit weights, digits and array entries.
    """
    if isinstance(value, Tensor):
        raw = value.detach().cpu().contiguous().flatten().view(torch.uint8)
        return str(value.dtype), tuple(value.shape), raw.numpy().tobytes()
    if isinstance(value, np.ndarray):
        return str(value.dtype), value.shape, value.tobytes()
    if isinstance(value, nn.Module):
        return (
            repr(value),
            _fingerprint_value(read_scalar_module_attributes(value)),
            _fingerprint_value(value.state_dict()),
        )
    if isinstance(value, list | tuple | dict):
        items = value.items() if isinstance(value, dict) else value
        return type(value), tuple(map(_fingerprint_value, items))
    return type(value), repr(value)


def _replace_nested_field(owner: Any, path: FieldPath, value: Tensor) -> Any:
    """Return a copy of a dataclass with the nested field at `path` replaced."""
    name, *deeper = path
    changed = copy(owner)
    new = _replace_nested_field(getattr(owner, name), tuple(deeper), value) if deeper else value
    # The instance is frozen, and its checks expect numbers.
    object.__setattr__(changed, name, new)
    return changed
