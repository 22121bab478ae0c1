"""Track the buffers, parameters and Python attributes that a model modifies during training.

Snapshots of the attributes, and of the global and closure variables that the model's code names,
reveal state that is kept outside of its tensors.
"""

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from inspect import getclosurevars, unwrap
from itertools import count, islice
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective.layout import ModelTensors, is_buffer_resized
from fedlocal.objective.network.frozen import (
    compute_tensor_checksum,
    count_frozen_bytes,
    find_shareable_frozen_parameters,
    get_sparse_indices_and_values,
)
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.torch_private import get_parameter_and_buffer_dicts

# Bytes of frozen parameters up to which a watched gradient compares all of them.
_WATCHED_BYTES = 16 << 20
# End of the error message for a model that modifies its parameters in place.
IN_PLACE_ADVICE = (
    ", as nn.Embedding does with max_norm; compute a new tensor instead, for example with"
    " torch.nn.utils.parametrize"
)

_LIBRARIES = {"fedlocal", "peft", "timm", "torch", "torchvision", "transformers"}
_CONTAINERS = dict | list | deque | set
# Values inside one attribute, and levels of nesting, that are read.
_MAX_ITEMS = 1024
_MAX_DEPTH = 6
_BASE_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))

# Items of a container in a global or closure variable that are read.
_MAX_CONTAINER_ITEMS = 64


@dataclass(frozen=True)
class Writes:
    """Names of the buffers, parameters and attributes that a model modifies while it trains.

    They are found by test calls of the model before the first round.

    Attributes:
        buffers: Buffers whose values can change.
        late_buffers: Subset of `buffers` that keep their values in the first call.
        backward_buffers: Subset of `buffers` that the backward pass writes to.
        parameters: Parameters that the model itself writes to.
        untraceable: Subset of `parameters` that are frozen, or whose `.data` is assigned.
        attributes: Python attributes that carry state from one call to another.
        unused: Trained parameters for which a backward pass writes no gradient.
        is_conditional: Whether the model may branch on state or values, so that later calls may
            modify more than the test calls did.
        exempt: Buffers and attributes whose changes are not refused, because they are expected or
            have already been reported.
    """

    buffers: tuple[str, ...] = ()
    late_buffers: tuple[str, ...] = ()
    backward_buffers: tuple[str, ...] = ()
    parameters: tuple[str, ...] = ()
    untraceable: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()
    unused: tuple[str, ...] = ()
    is_conditional: bool = False
    exempt: set[str] = field(default_factory=set[str])

    @property
    def sequential_reason(self) -> str:
        """The reason for training clients eagerly and one at a time; "" if there is none."""
        names = self.attributes + self.untraceable + self.backward_buffers
        return f"the model writes to {names[0]}" if names else ""

    @property
    def needs_watch(self) -> bool:
        """True if each eager gradient computation must check what the model has modified."""
        return self.is_conditional or bool(self.parameters or self.sequential_reason)


@contextmanager
def guard_constant_tensors(
    model: nn.Module, tensors: ModelTensors, writes: Writes
) -> Iterator[None]:
    """Check that code in the context leaves a model's supposedly constant tensors unchanged.

    A changed buffer is refused, unless the buffer is already known to change. `tensors`
    gives access to the model's tensors when the context exits.

    Raises:
        ValueError: A frozen parameter has changed. Above 16 MiB of frozen parameters, only those
            that the model is known to write to are checked.
    """
    is_small = count_frozen_bytes(model) <= _WATCHED_BYTES
    frozen = find_shareable_frozen_parameters(model).items()
    sums = {
        n: compute_tensor_checksum(one.detach())
        for n, one in frozen
        if is_small or n in writes.parameters
    }
    buffers = {
        name: one.clone() for name, one in model.named_buffers() if name not in writes.exempt
    }
    yield
    current = tensors.get_current()
    for name, checksum in sums.items():
        if compute_tensor_checksum(current[name].detach()) != checksum:
            raise ValueError(f"forward writes to the parameter {name}{IN_PLACE_ADVICE}")
    for name, before in buffers.items():
        after = current.get(name, before)
        if not is_buffer_resized(before, after) and not are_identical(after, before):
            writes.exempt.add(name)
            refuse_deviation(
                "model_state",
                f"forward has changed the buffer {name}, which it did not write to in the trial"
                " before the first round. This buffer is not averaged, kept for each client or"
                " saved, so results that depend on it are wrong; write to it in every call, as in"
                " buffer.copy_(torch.where(condition, new, buffer))",
            )


@contextmanager
def guard_attributes(model: nn.Module, writes: Writes) -> Iterator[None]:
    """Refuse a model if code in the context unexpectedly changes a Python attribute of the model.

    Such state is neither kept per client nor saved. The check applies only to models that may
    branch on state or values, and that showed no such state in the test calls before training.
    """
    if not writes.is_conditional or exclude_torchmetrics_paths(model, writes.attributes):
        yield
        return
    before = snapshot_python_attributes(model) | dict(model.named_buffers())
    yield
    after = snapshot_python_attributes(model)
    pairs = ((before.get(path), one) for path, one in (*after.items(), *model.named_buffers()))
    if any(torch.is_tensor(a) and torch.is_tensor(b) and is_buffer_resized(a, b) for a, b in pairs):
        # A cache has grown.
        return
    for path in exclude_torchmetrics_paths(model, list_changed_attributes(before, after)):
        # A recurrent layer keeps the parameters of each call in a list.
        if strip_subscripts(path) not in writes.exempt and "_flat_weight" not in path:
            writes.exempt.add(strip_subscripts(path))
            refuse_stateful_attribute(path)


def strip_subscripts(path: str) -> str:
    """Return an attribute path up to its first subscript, such as `cache` for `cache[2]`."""
    return path.partition("[")[0]


def refuse_stateful_attribute(path: str) -> None:
    """Refuse a model that keeps state in a Python attribute."""
    refuse_deviation(
        "model_state",
        f"forward changes the attribute {strip_subscripts(path)}. All clients of a process share"
        " this value, and evaluations, checkpoints and the returned model do not get it; keep it in"
        " a tensor that __init__ passes to register_buffer",
    )


def are_identical(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors have the same shape and values, treating NaNs as equal."""
    if a.layout != torch.strided:
        parts = map(get_sparse_indices_and_values, (a, b))
        return all(map(are_identical, *parts, strict=False))
    return a.shape == b.shape and torch.allclose(
        a.detach(), b.detach().to(a.dtype), rtol=0, atol=0, equal_nan=True
    )


def is_known_library_code(module_name: str) -> bool:
    """Return whether a Python module is in the standard library or in one of `_LIBRARIES`."""
    package = module_name.partition(".")[0]
    return package in _LIBRARIES or package in sys.stdlib_module_names


def snapshot_python_attributes(model: nn.Module) -> dict[str, Any]:
    """Return a snapshot of the Python attributes of all modules of a model, keyed by path.

    Comparing two snapshots reveals state that `forward` keeps in attributes. Tensors and scalars
    are stored as they are, without a copy. A container is stored as its length, with a further
    entry for each item.

    >>> model = nn.Sequential(nn.Identity())
    >>> model[0].seen = [7]
    >>> snapshot_python_attributes(model)
    {'0.seen': 1, '0.seen[0]': 7}
    """
    return {
        path: _summarize_for_change_detection(value)
        for path, value in _walk_model_attributes(model)
    }


def list_changed_attributes(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    """Return paths whose tensor or value differs in two `snapshot_python_attributes` snapshots."""
    pairs = ((path, before.get(path), one) for path, one in after.items())
    return [
        path
        for path, old, new in pairs
        if old is not new
        and (isinstance(old, Tensor) or isinstance(new, Tensor) or repr(old) != repr(new))
    ]


def exclude_torchmetrics_paths(
    model: nn.Module, paths: Iterable[str], keeps_aggregates: bool = False
) -> list[str]:
    """Return `paths` without those inside torchmetrics objects, which only serve logging.

    `keeps_aggregates` keeps the paths inside running means and sums, which a loss may read.
    """
    prefixes = list[str]()
    for name, module in model.named_modules():
        base_modules = {kind.__module__ for kind in type(module).__mro__}
        is_kept = keeps_aggregates and "torchmetrics.aggregation" in base_modules
        if "torchmetrics.metric" in base_modules and not is_kept:
            prefixes.append(f"{name}.")
    return [path for path in paths if not path.startswith(tuple(prefixes))]


@contextmanager
def restore_attributes_on_exit(model: nn.Module) -> Iterator[None]:
    """Undo, when the context exits, all assignments to a model's Python attributes.

    Lists, dicts and sets in attributes get their previous items back. Tensor values are neither
    read nor restored, so this also works during tracing.
    """
    values = [*model.modules(), *(value for _, value in _walk_model_attributes(model))]
    holders: list[Any] = [vars(one) if _has_searchable_attributes(one) else one for one in values]
    holders += [
        held for module in model.modules() for held in get_parameter_and_buffer_dicts(module)
    ]
    saved = [(one, _snapshot_container(one)) for one in holders if isinstance(one, _CONTAINERS)]
    try:
        yield
    finally:
        for holder, items in saved:
            if [*map(id, _snapshot_container(holder))] == [*map(id, items)]:
                continue
            holder.clear()
            if isinstance(holder, dict):
                holder.update(dict(zip(items, items[len(items) // 2 :], strict=False)))
            elif isinstance(holder, set):
                holder.update(items)
            else:
                holder.extend(items)


def _snapshot_container(container: Any) -> list[Any]:
    """Return a flat snapshot of a container's items; for a dict, the keys and then the values."""
    return [*container, *container.values()] if isinstance(container, dict) else [*container]


def _walk_model_attributes(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for the attributes of all modules, and the values nested in them."""
    seen = {id(module) for module in model.modules()}
    for place, module in model.named_modules():
        classes = [
            kind for kind in type(module).__mro__ if not is_known_library_code(kind.__module__)
        ]
        for owner in (*reversed(classes), module):
            for name, value in vars(owner).items():
                if name not in _BASE_MODULE_ATTRIBUTES and not name.startswith("__"):
                    path = f"{place}.{name}".removeprefix(".")
                    yield from islice(_walk_value(path, value, seen, _MAX_DEPTH), _MAX_ITEMS)


def _walk_value(
    path: str, value: Any, visited_ids: set[int], max_depth: int
) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for a value, and recursively for its items or attributes.

    An example of a path is `encoder.cache[0]`. The objects in `visited_ids`, which is updated in
    place, are not entered again.
    """
    yield path, value
    if id(value) in visited_ids or max_depth == 0:
        return
    if isinstance(value, _CONTAINERS | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        # The text of another key, such as a tensor, may need its values.
        parts = (
            (f"{path}[{key if isinstance(key, str) else place!r}]", item)
            for place, (key, item) in enumerate(items)
        )
    elif _has_searchable_attributes(value):
        visited_ids.add(id(value))
        parts = ((f"{path}.{name}", item) for name, item in vars(value).items())
    else:
        return
    for inner, item in parts:
        yield from _walk_value(inner, item, visited_ids, max_depth - 1)


def _has_searchable_attributes(value: Any) -> bool:
    """Return whether the attributes of a value should be searched for model state.

    This holds for an `nn.Module`, a `SimpleNamespace` and an instance of a user-defined class, but
    not for a tensor, a container or a class.
    """
    if isinstance(value, _CONTAINERS | Tensor | type):
        return False
    is_custom = not is_known_library_code(type(value).__module__) and hasattr(value, "__dict__")
    return is_custom or isinstance(value, nn.Module | SimpleNamespace)


def _summarize_for_change_detection(value: Any) -> Any:
    """Reduce an attribute's value to a summary by which a later change can be detected.

    Tensors, numbers and strings are returned as they are. A NumPy array gives a hash, a container
    its length, an `itertools.count` its repr, and anything else its type.
    """
    if isinstance(value, Tensor | int | float | str | np.number):
        return value
    if isinstance(value, np.ndarray):
        return hash(value.tobytes())
    if isinstance(value, _CONTAINERS | tuple):
        return len(value)
    return repr(value) if isinstance(value, count) else type(value)


def select_third_party_callables(callables: Iterable[Any]) -> list[Any]:
    """Return the layers and loss functions defined outside of torch, torchvision and fedlocal."""
    packages = (
        (part, str(getattr(part, "__module__", "")).partition(".")[0]) for part in callables
    )
    return [part for part, name in packages if name not in ("torch", "torchvision", "fedlocal")]


def read_global_and_closure_numbers(callables: Iterable[Any]) -> dict[str, float]:
    """Return the numeric global and closure variables that layers or losses refer to, by name.

    Comparing the results before and after a training step reveals hidden state, such as a global
    call counter.
    """
    numbers: dict[str, float] = {}
    for part in callables:
        function = part.func if isinstance(part, partial) else getattr(part, "forward", part)
        for candidate in (function, type(function).__call__):
            # Only Python functions have variables, and a closure's cell may be empty.
            with suppress(TypeError, ValueError):
                found = getclosurevars(unwrap(candidate))
                for name, value in {**found.globals, **found.nonlocals}.items():
                    numbers.update(_list_numbers(name, value))
    return numbers


def _list_numbers(name: str, value: Any) -> Iterator[tuple[str, float]]:
    """Yield (path, number) for each int or float in the variable `name`, skipping NaN.

    The value may itself be a number. Of a list, dict or namespace, the first 64 items are read,
    with paths such as `counts[0]`.
    """
    value = vars(value) if isinstance(value, SimpleNamespace) else value
    named = [(name, value)]
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        named = [(f"{name}[{key!r}]", one) for key, one in islice(items, _MAX_CONTAINER_ITEMS)]
    return ((path, one) for path, one in named if type(one) in (int, float) and one == one)
