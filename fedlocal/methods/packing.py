"""Separate nested values into a JSON structure and a flat tuple of tensors, and join them again.

Messages and states share this form, which can be copied, sent and stored without pickle. In the
structure, None, numbers and strings stand for themselves. Anything else is a pair [kind, content].
A container adds its class, and a `state_dict` its attributes, which hold the versions of layers.
"""

import json
from cmath import isfinite
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeGuard
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor

from fedlocal.migrations import upgrade
from fedlocal.migrations.states import parse_method_state
from fedlocal.utils.checks import MethodError
from fedlocal.utils.tuple_names import find_tuple_class, format_tuple_name
from fedlocal.vectors.transfers import copy_to_host

# The types that JSON stores as they are.
PRIMITIVE_TYPES = (type(None), bool, int, float, str)
MUTABLE_TYPES = dict | list | deque | set
_CLASSES: dict[str, Any] = {
    kind.__name__: kind
    for kind in (dict, OrderedDict, Counter, defaultdict, list, deque, set, tuple, torch.Size)
}
# The results of functions such as `torch.topk`.
_CLASSES |= {kind.__name__: kind for kind in torch.return_types.all_return_types}
_FACTORIES = {kind.__name__: kind for kind in (int, float, *_CLASSES.values())}
# The named tuple classes seen so far; one defined inside a function cannot be found in its module.
_NAMED_TUPLES = WeakValueDictionary[str, type]()

# A boolean result. On a GPU it is a scalar tensor that the host has not read yet, so that many
# comparisons need only one synchronization.
Flag = bool | Tensor
# A number, which may likewise be a scalar tensor on a GPU.
Number = float | Tensor


class Packed(NamedTuple):
    """A message or state, serialized as JSON plus a flat tuple of tensors.

    Attributes:
        structure: The JSON of the nested value, which refers to the tensors by index.
        tensors: The tensors.
    """

    structure: str
    tensors: tuple[Tensor, ...]


class Constants(dict[str, Tensor]):
    """The frozen parameters and constant buffers that the server and all clients have, by name.

    Attributes:
        shared: The names of the tensors that receivers get without a copy: the quantized weights.
    """

    shared: frozenset[str] = frozenset()


@dataclass
class Packer:
    """Converts one message or state to a JSON structure, and collects its tensors without copying.

    Attributes:
        constants: Tensors that every participant has, by their names in the model. A dict entry
            with such a name and an equal value is stored as a reference.
        objects: When a state is packed, its modules, optimizers and trained tensors.
        device: The run's device, if given. Tensors on any other device are marked to be unpacked on
            the CPU.
        advice: The hint in the error message for a module or optimizer that cannot be packed.
    """

    constants: Mapping[str, Tensor]
    objects: Sequence[Any] = ()
    device: torch.device | None = None
    advice: str = "send its state_dict()"
    _tensors: list[Tensor] = field(default_factory=list)
    _positions: dict[Any, int] = field(default_factory=dict)

    def add(self, value: Any, path: str) -> Any:
        """Collect a value's tensors and return its JSON structure; `path` names it in errors.

        Raises:
            MethodError: A part of the value has an unsupported type.
        """
        try:
            return self._convert_value(value, path)
        except RecursionError:
            raise MethodError(f"{path} contains itself, or is nested too deeply") from None

    def finish(self, structure: Any) -> Packed:
        """Combine a structure from `add`, or a container of several, with the collected tensors."""
        return Packed(json.dumps(structure), tuple(self._tensors))

    def add_tensor(self, tensor: Tensor, key: Any = None) -> list[Any]:
        """Return the JSON reference [kind, index] to a dense tensor, and collect the tensor.

        If its dict `key` names an equal constant, only return ["constant", key].
        """
        if isinstance(key, str) and are_equal(tensor, self.constants.get(key)):
            return ["constant", key]
        kind = "tensor" if self.device in (None, tensor.device) else "cpu"
        # Tied weights share one index.
        memory = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
        if memory not in self._positions:
            self._positions[memory] = len(self._tensors)
            self._tensors.append(tensor.detach())
        return [kind, self._positions[memory]]

    def _convert_value(self, value: Any, path: str) -> Any:
        """Convert a value recursively to its JSON structure; see `add`."""
        if isinstance(value, np.number | np.bool_):
            value = value.item()
        if value is None or isinstance(value, int | float | str):
            return value
        if is_dense(value):
            return self.add_tensor(value)
        if isinstance(value, dict):
            items = [*value.items()]
            same = convert_to_python_bools(
                is_identical_tensor(one, self.constants.get(key)) for key, one in items
            )
            kind = "dict"
            parts = [
                [key, ["constant", key]] if is_constant else self._convert_entry(key, one, path)
                for (key, one), is_constant in zip(items, same, strict=True)
            ]
        elif isinstance(value, list | tuple | deque):
            kind = "tuple" if isinstance(value, tuple) else "list"
            parts = [
                self._convert_value(part, f"{path}[{index}]") for index, part in enumerate(value)
            ]
        else:
            raise MethodError(f"{path} is {self.describe_unsupported(value)}")
        structure = [kind, parts, describe_container_type(value) or [kind]]
        if type(value) is OrderedDict and vars(value):
            with suppress(TypeError):
                structure.append(json.dumps(vars(value)))
        return structure

    def _convert_entry(self, key: Any, value: Any, path: str) -> list[Any]:
        """Return [key, structure] for a dict item; raise MethodError for an unsupported key."""
        key = key.item() if isinstance(key, np.integer) else key
        if not isinstance(key, int | str):
            raise MethodError(
                f"{path} has a key of type {type(key).__name__}; keys must be strings or integers,"
                " for example int(label)"
            )
        return [key, self._convert_value(value, f"{path}[{key!r}]")]

    def describe_unsupported(self, value: Any) -> str:
        """Return the type of a value that cannot be packed, and the remedy."""
        if isinstance(value, Tensor):
            return "a sparse or nested tensor; convert it to dense tensors"
        advice = "only dicts, lists and tuples of tensors, numbers, strings and None are allowed"
        if isinstance(value, np.ndarray):
            advice = "convert it with torch.from_numpy()"
        elif hasattr(value, "state_dict"):
            advice = self.advice
        elif isinstance(value, dict | list | tuple):
            advice = "use a plain dict, list or tuple"
        return f"of type {type(value).__name__}; {advice}"


def pack(value: Any, error_label: str, constants: Mapping[str, Tensor]) -> Packed:
    """Serialize a nested value to a JSON structure and a flat tuple of its tensors, uncopied.

    Args:
        value: Nested dicts, lists and tuples of tensors, numbers, strings and None.
        error_label: What to call the value in error messages, such as "the reply".
        constants: Frozen tensors that the receiver already has, by name. A dict entry that equals
            one is stored as a reference.

    Raises:
        MethodError: A part of the value has an unsupported type.
    """
    packer = Packer(constants)
    return packer.finish(packer.add(value, error_label))


def can_pack(value: Any) -> bool:
    """Return whether a value consists only of types that a message may contain."""
    with suppress(MethodError):
        return bool(pack(value, "", {}))
    return False


def unpack(packed: Packed, constants: Mapping[str, Tensor], device: torch.device) -> Any:
    """Rebuild the nested value of a packed message, with copies of its tensors on `device`.

    `constants` supplies the frozen tensors that the message refers to by name. Quantized weights
    among them are shared instead of copied.
    """
    resolvers = create_reference_resolvers(packed, constants, device)
    return rebuild_packed_value(json.loads(packed.structure), resolvers)


def unpack_read_only(packed: Packed, constants: Mapping[str, Tensor], device: torch.device) -> Any:
    """Rebuild a packed message on `device`, copying tensors only to move or make them contiguous.

    The caller must neither modify nor keep the tensors.
    """
    tensors = tuple(one.to(device).contiguous() for one in packed.tensors)
    return unpack_view(packed._replace(tensors=tensors), constants)


def unpack_view(packed: Packed, constants: Mapping[str, Tensor]) -> Any:
    """Unpack a message without copying or moving its tensors; the result must not be modified."""
    leaves = {"tensor": packed.tensors.__getitem__, "constant": constants.__getitem__}
    return rebuild_packed_value(json.loads(packed.structure), leaves)


def create_reference_resolvers(
    packed: Packed, constants: Mapping[str, Tensor], device: torch.device
) -> dict[str, Callable[[Any], Any]]:
    """Return the functions that resolve the [kind, key] references in packed JSON, by kind.

    "tensor" and "cpu" copy a tensor of `packed` to `device` or to the CPU. "constant" copies one of
    the frozen `constants`, or shares it if it is quantized.
    """
    shared = constants.shared if isinstance(constants, Constants) else ()

    def read_constant(name: str) -> Tensor:
        return constants[name].detach() if name in shared else copy_tensor(constants[name], device)

    return {
        "tensor": lambda position: copy_tensor(packed.tensors[position], device),
        "cpu": lambda position: copy_tensor(packed.tensors[position], torch.device("cpu")),
        "constant": read_constant,
    }


def rebuild_packed_value(structure: Any, resolvers: Mapping[str, Callable[[Any], Any]]) -> Any:
    """Rebuild nested dicts, lists and tuples from the parsed JSON structure of a packed value.

    A reference such as ["tensor", 3] is replaced by `resolvers["tensor"](3)`.
    """
    if not isinstance(structure, list):
        return structure
    kind, content, *details = structure
    if kind == "dict":
        items = [(key, rebuild_packed_value(part, resolvers)) for key, part in content]
    elif kind in ("list", "tuple"):
        items = [rebuild_packed_value(part, resolvers) for part in content]
    else:
        return resolvers[kind](content)
    container = create_container(details[0] if details else [kind], items)
    for attributes in details[1:]:
        named = json.loads(attributes).items()
        vars(container).update((key, value) for key, value in named if not hasattr(container, key))
    return container


def read_state_graph(stored: Packed) -> dict[str, Any]:
    """Return the JSON graph of a client's or the server's stored state."""
    return upgrade("method_state", parse_method_state(stored.structure), "a method's state")


def describe_container_type(value: Any) -> list[Any] | None:
    """Describe a container's type in JSON, as in ["list"] or ["deque", maxlen].

    The list holds the type's name and what is needed to rebuild it. Return None if the type is not
    supported.
    """
    kind = type(value)
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        module = format_tuple_name(kind).partition(":")[0]
        name = f"{module}:{kind.__name__}"
        _NAMED_TUPLES[name] = kind
        return ["namedtuple", name, value._fields]
    if _CLASSES.get(kind.__name__) is not kind:
        return None
    if kind is defaultdict and (factory := value.default_factory) is not None:
        return ["defaultdict", factory.__name__] if factory in _FACTORIES.values() else None
    return ["deque", value.maxlen] if kind is deque else [kind.__name__]


def create_container(description: list[Any], items: list[Any]) -> Any:
    """Build a container of `items` from a type description such as ["list"] or ["deque", maxlen].

    `describe_container_type` writes such descriptions. The items of a dict are (key, value) pairs.
    """
    match description:
        case ["namedtuple", name, fields]:
            return tuple.__new__(_find_named_tuple(name, tuple(fields)), items)
        case ["defaultdict", *factory]:
            return defaultdict(_FACTORIES[factory[0]] if factory else None, items)
        case ["deque", length]:
            return deque(items, length)
    kind: Any = _CLASSES[description[0]]
    return kind(dict(items) if dict in kind.__mro__ else items)


def list_items(container: Any) -> list[Any]:
    """Return the elements of a container, or the (key, value) pairs of a dict."""
    return [*(container.items() if isinstance(container, dict) else container)]


def replace_container_items(container: Any, items: list[Any]) -> None:
    """Replace the items of a mutable container."""
    container.clear()
    if isinstance(container, dict):
        for key, value in items:
            container[key] = value
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)


def _find_named_tuple(name: str, fields: tuple[str, ...]) -> Any:
    """Return the named tuple class "module:Class" with these fields, or create it if not found."""
    module, _, class_name = name.partition(":")
    seen_class = _NAMED_TUPLES.get(name)
    module_class = find_tuple_class(name)
    # A later job may have imported the module again.
    if getattr(module_class, "_fields", None) == fields and (
        seen_class is None or seen_class.__qualname__ == class_name
    ):
        return module_class
    if getattr(seen_class, "_fields", None) == fields:
        return seen_class
    return namedtuple(class_name, fields, rename=True, module=module)


def is_dense(value: Any) -> TypeGuard[Tensor]:
    """Return whether a value is a tensor that is neither sparse nor nested."""
    return isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested


def copy_tensor(tensor: Tensor, device: torch.device | None = None) -> Tensor:
    """Return a copy of a tensor, contiguous if it is dense.

    The rounding of matrix products depends on the memory layout, and Flower sends no strides.
    """
    layout = torch.contiguous_format if is_dense(tensor) else torch.preserve_format
    return tensor.to(device, copy=True, memory_format=layout)


def convert_to_python_bools(flags: Iterable[Flag]) -> list[bool]:
    """Convert booleans and scalar bool tensors to Python bools, in one transfer to the host."""
    flags = [*flags]
    unread = [flag for flag in flags if isinstance(flag, Tensor)]
    values = iter(torch.stack([t.to(unread[0].device) for t in unread]).tolist() if unread else ())
    return [next(values) if isinstance(flag, Tensor) else flag for flag in flags]


def read_numbers[Key](numbers: Mapping[Key, Number]) -> dict[Key, float]:
    """Convert numbers and scalar tensors to Python floats, in one transfer to the host."""
    unread = {key: one for key, one in numbers.items() if isinstance(one, Tensor)}
    read = dict(zip(unread, copy_to_host(tuple(unread.values())), strict=True))
    return {key: float(read.get(key, one)) for key, one in numbers.items()}


def have_equal_elements(a: Tensor, b: Tensor) -> Flag:
    """Return whether two dense tensors on the same device have equal shapes and elements."""
    if a.is_cpu:
        return a.equal(b)
    return a.shape == b.shape and (a == b).all()


def is_identical_tensor(value: Any, tensor: Tensor | None) -> Flag:
    """Return whether `value` is a tensor with the same device, dtype and elements as `tensor`."""
    if tensor is None or not isinstance(value, Tensor) or value.layout != tensor.layout:
        return False
    if value.layout != torch.strided:
        a = value.to_sparse_coo().coalesce()
        b = tensor.to_sparse_coo().coalesce()
        has_same_indices = is_identical_tensor(a.indices(), b.indices())
        return has_same_indices & is_identical_tensor(a.values(), b.values())
    is_alike = (value.device, value.dtype) == (tensor.device, tensor.dtype)
    return is_alike and have_equal_elements(value, tensor)


def are_equal(value: Any, tensor: Tensor | None) -> bool:
    """Return the result of `is_identical_tensor` as a Python bool."""
    return bool(is_identical_tensor(value, tensor))


def overwrite_tensor(memory: Tensor, value: Tensor) -> Tensor:
    """Give `memory` the elements of `value`, and return it."""
    # A constant may be read-only or an expanded view. On a GPU, comparing synchronizes.
    may_be_fixed = memory.is_cpu or memory.is_inference() or not memory.is_contiguous()
    return memory if may_be_fixed and are_equal(value, memory) else memory.copy_(value)


def are_all_finite(tensors: Iterable[Tensor]) -> bool:
    """Return whether all elements of the tensors are finite, with one transfer from a GPU."""
    return all(convert_to_python_bools(list_finite_flags(tensors)))


def list_finite_flags(tensors: Iterable[Tensor]) -> list[Flag]:
    """Return for each floating-point or complex tensor whether all its elements are finite."""
    flags = list[Flag]()
    for tensor in tensors:
        if not (tensor.is_floating_point() or tensor.is_complex()):
            continue
        tensor = tensor.float() if tensor.itemsize == 1 else tensor
        if tensor.is_cpu:
            # A finite sum settles the question in one pass, but finite values may overflow it.
            flags.append(isfinite(tensor.sum().item()) or bool(tensor.isfinite().all()))
        else:
            flags.append(tensor.isfinite().all())
    return flags
