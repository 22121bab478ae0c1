"""Find the objects that a setup hook has built, and name each by the path that leads to it.

A resumed run calls the hook again and finds the same paths, so a stored state can refer to these
objects without describing their classes.
"""

import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from types import CellType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.methods.packing import MUTABLE_TYPES, PRIMITIVE_TYPES
from fedlocal.methods.participants import Client, Server
from fedlocal.methods.state.module_values import is_torch_hook_dict, list_torch_hooks
from fedlocal.utils.snapshot import Snapshot
from fedlocal.utils.user_code import is_user_module

# Pairs (path, object).
NamedObjects = Iterable[tuple[str, Any]]
# Elements of an array that are compared to find a change.
_NUM_COMPARED_ELEMENTS = 1 << 12


class SetupObjectIndex:
    """An index, by access path, of the objects that `setup_client` or `setup_server` created.

    It covers everything reachable from the (path, object) pairs given to the constructor. A resumed
    run repeats the setup and finds the same paths, so saved state can refer to objects by path.

    Attributes:
        by_path: The objects by access path, such as "client.state['optimizer']".
        paths: The path of each object, by its `id()`.
        opaque_ids: Ids of the objects whose contents are not indexed, because they are saved
            elsewhere or shared by all clients.
        memory: The `.data` that each traversed tensor had after setup, by path.
        attribute_names: The attribute names that each traversed object had after setup, by path.
    """

    def __init__(self, roots: NamedObjects, opaque_ids: Iterable[int] = ()) -> None:
        self.by_path = dict[str, Any]()
        self.paths = dict[int, str]()
        self.opaque_ids = {*opaque_ids}
        self.memory = dict[str, Tensor]()
        self.attribute_names = dict[str, set[str]]()
        self._watched: dict[int, tuple[SimpleNamespace, Snapshot]] = {}
        queue = deque(roots)
        while queue:
            path, value = queue.popleft()
            if type(value) in PRIMITIVE_TYPES or id(value) in self.paths:
                continue
            while path in self.by_path:
                path += "'"
            self.by_path[path] = value
            self.paths[id(value)] = path
            if id(value) not in self.opaque_ids:
                queue.extend(_iter_referenced_objects(value, path))
                if isinstance(value, Tensor):
                    self.memory[path] = value.data
                elif attributes := read_attributes_to_save(value):
                    self.attribute_names[path] = {*attributes}
                elif attributes is None and _is_external_class_instance(value):
                    public = SimpleNamespace(**_read_public_attributes(value))
                    snapshot = Snapshot(public, _NUM_COMPARED_ELEMENTS, is_deep=False)
                    self._watched[id(value)] = public, snapshot
        self.opaque_ids = self.opaque_ids & self.paths.keys()

    def read_attributes_to_store(self, value: Any) -> dict[str, Any] | None:
        """Return the attributes of an object that a stored state must include, or None.

        A third-party object is stored only once one of its public attributes has changed.
        """
        if id(value) not in self._watched:
            return read_attributes_to_save(value)
        public, snapshot = self._watched[id(value)]
        vars(public).update(_read_public_attributes(value))
        return dict(vars(value)) if snapshot.find_change() else None


def index_shared_objects(method: Any, *others: Any) -> SetupObjectIndex:
    """Index the objects that belong to no single client, and so are left out of saved states.

    Args:
        method: The `fedlocal.Method`, whose attributes, closures and module globals are indexed.
        others: Further shared objects, such as the loss and the initial model.
    """
    classes = type(method).__mro__
    members = [one for kind in classes for one in vars(kind).values()]
    functions = (one for one in members if isinstance(one, FunctionType))
    variables = [value for one in functions for value in one.__globals__.values()]
    roots = (method, *others, *members, *variables)
    # Globals may be whole datasets, so their contents are not visited.
    opaque_ids = {*map(id, variables)} - {id(method)}
    return SetupObjectIndex(((str(index), one) for index, one in enumerate(roots)), opaque_ids)


def has_state_dict(value: Any) -> bool:
    """Return whether a value is an instance with `state_dict` and `load_state_dict`."""
    # A configuration that forwards its attributes to a dict raises KeyError.
    with suppress(AttributeError, KeyError):
        return bool(value.state_dict and value.load_state_dict) and not isinstance(value, type)
    return False


def read_attributes_to_save(value: Any) -> dict[str, Any] | None:
    """Return the attributes of an object that are saved with a client's or the server's state.

    Slots are included, and torch's hook tables are not. The result is None for objects that are not
    saved attribute by attribute: classes, enums, tensors, datasets, and most library objects
    without a `state_dict`.
    """
    kind = type(value)
    if kind is CellType:
        with suppress(ValueError):
            return {"cell_contents": value.cell_contents}
    is_inspectable = kind is SimpleNamespace or not _is_library_code(kind) or has_state_dict(value)
    if not is_inspectable or isinstance(value, type | Enum | Tensor | torch.utils.data.Dataset):
        return None
    attributes = dict(getattr(value, "__dict__", {}))
    for base in (base for base in kind.__mro__ if vars(base).get("__slots__")):
        slots = (key for key, one in vars(base).items() if isinstance(one, MemberDescriptorType))
        attributes |= {key: getattr(value, key) for key in slots if hasattr(value, key)}
    if isinstance(value, nn.Module | torch.optim.Optimizer):
        return {key: one for key, one in attributes.items() if not is_torch_hook_dict(key, one)}
    return attributes if attributes or hasattr(value, "__dict__") else None


def iter_items_with_paths(container: Any, access_path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, item) for each item of the container at `access_path`, as in "state['key']"."""
    keys = container if isinstance(container, dict) else range(len(container))
    values = container.values() if isinstance(container, dict) else container
    for index, (key, value) in enumerate(zip(keys, values, strict=True)):
        label = key if type(key) in PRIMITIVE_TYPES else index
        yield f"{access_path}[{label!r}]", value


def list_hooks_with_paths(owner: Any, access_path: str) -> list[tuple[str, Any]]:
    """Return ("<path>.hooks[i]", hook) for the torch hooks of a module, optimizer or tensor."""
    if not isinstance(owner, nn.Module | torch.optim.Optimizer | Tensor):
        return []
    return [*iter_items_with_paths(list_torch_hooks(owner), f"{access_path}.hooks")]


def list_captured_objects(value: Any, access_path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, object) for what a user's closure, a bound method or a partial refers to.

    Each yielded path extends `access_path`, the expression that leads to `value`, as in
    "<path>.__self__". Nothing is yielded for other kinds of values.
    """
    if isinstance(value, MethodType):
        yield f"{access_path}.__self__", value.__self__
        yield f"{access_path}.__func__", value.__func__
    elif isinstance(value, partial):
        parts = (value.func, *value.args, *value.keywords.values())
        yield from iter_items_with_paths(parts, access_path)
    elif isinstance(value, FunctionType) and not _is_library_code(value):
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        yield from ((f"{access_path}.{name}", cell) for name, cell in cells)
        yield from iter_items_with_paths(value.__defaults__ or (), access_path)


def _iter_referenced_objects(value: Any, access_path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, object) for a value's items, attributes, captured variables and hooks."""
    if isinstance(value, MUTABLE_TYPES | tuple):
        yield from iter_items_with_paths(value, access_path)
        if isinstance(value, defaultdict):
            yield f"{access_path}.default_factory", value.default_factory
    elif isinstance(value, Client | Server):
        yield f"{access_path}.state", value.state
    elif isinstance(value, Enum):
        yield from ((f"{access_path}.{member.name}", member) for member in type(value))
    else:
        for key, one in (read_attributes_to_save(value) or {}).items():
            yield f"{access_path}.{key}", one
        yield from list_captured_objects(value, access_path)
        yield from list_hooks_with_paths(value, access_path)


def _read_public_attributes(value: Any) -> dict[str, Any]:
    """Return an object's instance attributes whose names do not start with an underscore."""
    # Reading a data frame or a tokenizer fills its private caches.
    return {key: one for key, one in vars(value).items() if not str(key).startswith("_")}


def _is_external_class_instance(value: Any) -> bool:
    """Return whether an object's class comes from user code or a third-party package.

    The standard library, torch and fedlocal do not count. The result is also False for classes,
    enums, datasets and objects without a `__dict__`.
    """
    package = str(type(value).__module__).partition(".")[0]
    is_core = package in sys.stdlib_module_names or package in ("fedlocal", "torch")
    is_data = isinstance(value, type | Enum | torch.utils.data.Dataset)
    return not (is_core or is_data) and hasattr(value, "__dict__")


def _is_library_code(definition: Any) -> bool:
    """Return whether a class or function is defined in a library instead of in the user's code."""
    module = definition.__module__
    if isinstance(definition, FunctionType):
        module = definition.__globals__.get("__name__")
    return not is_user_module(str(module))
