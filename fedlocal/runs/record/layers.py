"""Describe a model's layers and their settings."""

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedlocal.methods.module_structure import list_torch_hooks
from fedlocal.runs.record.mentions import (
    IGNORED_ATTRIBUTES,
    find_mentioned_names,
    format_comparable_variable,
    walk_referenced_members,
)
from fedlocal.runs.record.names import (
    get_module_name,
    get_stable_name,
    is_class_or_function,
)
from fedlocal.runs.record.record import CLASS_KEY
from fedlocal.utils.source_code import get_version_with_source_hash
from fedlocal.utils.user_code import get_top_level_package, is_fedlocal_module, is_user_module

# Levels of attributes and containers in which a layer's arrays are found.
_MAX_ARRAY_DEPTH = 4
# A text that says where a layer or its files are, and not what it computes.
_PATH_OR_DEVICE = re.compile(r"[/\\]|^(cpu|cuda|mps|xpu)(:\d+)?$")


@dataclass(frozen=True)
class NetworkDescription:
    """A description of a model's layers and their settings, taken before its first forward pass.

    A resume compares it with the stored description to detect a changed model.

    Attributes:
        layers: The class and plain settings of each layer, by the layer's path.
        private_attributes: The text of the underscore attributes and small arrays of user-defined
            layers, by path. They are kept apart because they may be caches and not settings.
        definitions: The classes, hooks and functions of the layers.
        arrays: The layers' tensors and arrays that are neither parameters nor buffers, by path.
    """

    layers: dict[str, dict[str, str]] = field(default_factory=dict)
    private_attributes: dict[str, str] = field(default_factory=dict)
    definitions: list[Any] = field(default_factory=list)
    arrays: dict[str, Any] = field(default_factory=dict)

    def read_library_versions(self) -> dict[str, str]:
        """Return the version of each library that defines a layer."""
        classes = {definition for definition in self.definitions if isinstance(definition, type)}
        modules = {get_module_name(base) for cls in classes for base in cls.__mro__}
        packages = {
            get_top_level_package(module) for module in modules if not is_user_module(module, ())
        }
        return {name: _read_version(name) for name in sorted(packages - sys.stdlib_module_names)}


def describe_model_layers(model: Any) -> NetworkDescription:
    """Return the classes and settings of a model's layers.

    A value that is not an `nn.Module` gets an empty description; a later check refuses it.
    """
    network = NetworkDescription()
    seen_ids = set[int]()
    layers = dict(model.named_modules(prefix="model")) if isinstance(model, nn.Module) else {}
    mentions = {kind: find_mentioned_names(kind) for kind in {*map(type, layers.values())}}
    known_ids = (
        {id(one) for one in (*layers.values(), *model.parameters())} if layers else set[int]()
    )
    for path, layer in layers.items():
        attributes = {k: v for k, v in vars(layer).items() if k not in IGNORED_ATTRIBUTES}
        network.arrays.update(_iter_arrays(path, attributes, known_ids, _MAX_ARRAY_DEPTH))
        settings = network.layers[path] = {CLASS_KEY: _get_short_name(type(layer))}
        network.definitions.extend([type(layer), *list_torch_hooks(layer)])
        for name, value in _iter_layer_settings(layer, mentions[type(layer)], seen_ids):
            if callable(value):
                network.definitions.append(value)
            if isinstance(value, str) and _PATH_OR_DEVICE.search(value):
                continue
            is_named = is_class_or_function(value)
            text = _get_short_name(value) if is_named else format_comparable_variable(value)
            may_be_cache = name.startswith("_") or isinstance(value, Tensor | np.ndarray)
            if text is not None and may_be_cache:
                network.private_attributes[f"{path}.{name}"] = text
            elif text is not None:
                settings[name] = text
    return network


def _iter_arrays(
    path: str, value: Any, known_ids: set[int], depth: int
) -> Iterator[tuple[str, Any]]:
    """Yield the paths and arrays in a value, except `known_ids` and results of a forward pass."""
    if id(value) in known_ids:
        return
    if isinstance(value, nn.Module):
        yield from value.named_parameters(prefix=path)
    elif isinstance(value, Tensor | np.ndarray):
        if getattr(value, "grad_fn", None) is None:
            yield path, value
    elif depth and isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_arrays(f"{path}.{key}", item, known_ids, depth - 1)


def _iter_layer_settings(
    layer: nn.Module, names_in_source: set[str], seen_ids: set[int]
) -> Iterator[tuple[str, Any]]:
    """Yield a layer's attributes and their nested settings, as dotted names and values.

    Args:
        layer: The layer.
        names_in_source: Names in the source of a user-defined layer, which select its nested
            settings.
        seen_ids: Ids of the values seen so far; updated in place, so that a `config` that many
            layers share is expanded only once.
    """
    is_user_layer = is_user_module(get_module_name(type(layer)), ())
    for name, value in vars(layer).items():
        if name in IGNORED_ATTRIBUTES:
            continue
        if is_user_layer:
            yield from walk_referenced_members(name, value, names_in_source)
        elif not name.startswith("_") and not isinstance(value, Tensor | np.ndarray):
            # Many layers of a library's model share one configuration.
            is_new_config = name == "config" and id(value) not in seen_ids
            seen_ids.add(id(value))
            reads_members = is_new_config or isinstance(value, dict | partial)
            yield from walk_referenced_members(name, value, {f"**{name}"}, depth=int(reads_members))


def _get_short_name(definition: Any) -> str:
    """Return the name of a class or function; for fedlocal's, a name that survives refactoring."""
    is_builtin = is_fedlocal_module(get_module_name(definition))
    return get_stable_name(definition) if is_builtin else definition.__name__


def _read_version(package: str) -> str:
    """Return "major.minor" of an imported package; for fedlocal, its version and code digest."""
    if package == "fedlocal":
        return get_version_with_source_hash()
    version = str(getattr(sys.modules.get(package), "__version__", ""))
    return ".".join(version.split(".")[:2])
