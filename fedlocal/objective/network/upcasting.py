"""Compute in the run's dtype with frozen parameters that are stored in 16 bits.

Each use of such a parameter converts it, so the model computes what its float32 version with the
same values would. The checks before a run therefore keep their tolerances, and any layer works.
"""

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import reduce
from types import MethodType
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

# Elements of a matrix that are converted at once. A CPU's allocator reuses blocks of this size, and
# a GPU needs larger products to be busy.
_BLOCK_ON_CPU = 1 << 21
_BLOCK_ON_GPU = 1 << 25
# Functions that read a tensor's attributes or some of its elements, and so need no converted copy.
_ACCESSOR_NAMES = {
    "__get__", "__set__", "__getitem__", "__hash__", "__len__", "data_ptr", "detach", "dim",
    "is_contiguous", "is_floating_point", "numel", "requires_grad_", "size", "stride",
}  # fmt: skip
# Functions that write to their first argument, in addition to those with names such as `mul_`.
_IN_PLACE_NAMES = {"__setitem__", "__iadd__", "__isub__", "__imul__", "__idiv__", "__itruediv__"}
# Functions with such names that change no value.
_VALUE_PRESERVING_NAMES = {
    "detach_",
    "requires_grad_",
    "squeeze_",
    "t_",
    "transpose_",
    "unsqueeze_",
}
# Attribute of a converted tensor that the model takes for a view of a stored parameter.
_IS_VIEW = "stands_for_stored_view"
_thread = threading.local()


class ForwardWrapper(ABC):
    """Base class of callables that replace one module's `forward` and call the original.

    Subclasses run the original `forward` inside a context, for example for upcasting. A pair of
    forward hooks could not do this safely, since a KeyboardInterrupt would skip the hook that exits
    the context.

    Attributes:
        inner: The wrapped callable, which may be another wrapper; None if it is the `forward`
            method of the module's class.
    """

    def __init__(self, module: nn.Module) -> None:
        # A reference cycle would keep the tensors of a discarded copy until the next collection.
        self._module = weakref.ref(module)
        self.inner: Callable[..., Any] | None = None

    @abstractmethod
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call `__wrapped__` with these arguments."""

    @property
    def module(self) -> nn.Module:
        """The module whose `forward` this is."""
        if (module := self._module()) is None:
            raise ReferenceError("the module of this forward was deleted; call the module itself")
        return module

    @property
    def __wrapped__(self) -> Callable[..., Any]:
        """The replaced function, whose signature Transformers reads through this name."""
        return self.inner or MethodType(type(self.module).forward, self.module)

    def install(self, innermost: bool = False) -> None:
        """Wrap the module's `forward`, as the outermost wrapper unless `innermost` is set."""
        outer = [*_list_wrappers(self.module)] if innermost else []
        holder = vars(outer[-1] if outer else self.module)
        key = "inner" if outer else "forward"
        self.inner = holder.get(key)
        holder[key] = self

    @classmethod
    def find(cls, module: nn.Module) -> Self | None:
        """Return a module's wrapper of this class; None if it has none."""
        return next((one for one in _list_wrappers(module) if isinstance(one, cls)), None)

    @classmethod
    def find_all(cls, model: nn.Module) -> list[Self]:
        """Return the wrappers of this class in a model."""
        return [one for module in model.modules() if (one := cls.find(module)) is not None]

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_module": self.module}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _module=weakref.ref(state["_module"]))


def _list_wrappers(module: nn.Module) -> Iterator[ForwardWrapper]:
    """Yield the wrappers of a module's `forward`, from the outermost to the innermost."""
    forward = vars(module).get("forward")
    while isinstance(forward, ForwardWrapper):
        yield forward
        forward = forward.inner


def parse_frozen_dtype(value: Any) -> torch.dtype | None:
    """Parse the setting `frozen_dtype`, the dtype in which frozen parameters are stored.

    Returns:
        bfloat16 or float16; None if `value` is None or float32, which need no conversion.

    Raises:
        ValueError: `value` is none of these dtypes or their names.

    >>> parse_frozen_dtype("bfloat16"), parse_frozen_dtype("float32")
    (torch.bfloat16, None)
    """
    found = getattr(torch, value, value) if isinstance(value, str) else value
    if found not in (None, torch.bfloat16, torch.float16, torch.float32):
        raise ValueError(
            f"frozen_dtype must be bfloat16, float16, float32 or null (None), got {value!r}"
        )
    return None if found is torch.float32 else found


class UpcastingForward(ForwardWrapper):
    """Wrapper of a module's `forward` that upcasts frozen 16-bit parameters on each use.

    Attributes:
        storage: The dtype of the stored parameters.
        dtype: The dtype to which they are upcast for computation.
    """

    def __init__(self, module: nn.Module, storage: torch.dtype) -> None:
        super().__init__(module)
        self.storage = storage
        self.dtype = torch.float32

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module's `forward` with converted parameters."""
        with upcast_parameters_on_use(self.storage, self.dtype):
            return self.__wrapped__(*args, **kwargs)


def enable_upcasting(model: nn.Module, storage_dtype: torch.dtype) -> None:
    """Make a model upcast its frozen parameters of the dtype `storage_dtype` whenever it uses them.

    They are cast to the dtype of the trained parameters. The `forward` of every module that
    contains such a parameter is wrapped in place, since users call submodules too.
    """
    trained = (one.dtype for one in model.parameters() if one.requires_grad)
    dtype = next(trained, torch.float32)
    for module in model.modules():
        if any(one.dtype == storage_dtype and not one.requires_grad for one in module.parameters()):
            if (wrapper := UpcastingForward.find(module)) is None:
                # A layer that is recomputed in the backward pass must convert them again.
                wrapper = UpcastingForward(module, storage_dtype)
                wrapper.install(innermost=True)
            wrapper.storage = storage_dtype
            wrapper.dtype = dtype


def list_upcast_parameters(model: nn.Module) -> Iterator[tuple[nn.Parameter, torch.dtype]]:
    """Yield (parameter, computation dtype) for each 16-bit parameter that is upcast on use."""
    for wrapper in UpcastingForward.find_all(model):
        parameters = wrapper.module.parameters(recurse=False)
        yield from ((one, wrapper.dtype) for one in parameters if one.dtype == wrapper.storage)


def list_computing_dtypes(model: nn.Module) -> list[torch.dtype]:
    """Return the dtype that each parameter has in the forward pass, after any upcasting.

    >>> layer = nn.Linear(1, 1).bfloat16().requires_grad_(False)
    >>> enable_upcasting(layer, torch.bfloat16)
    >>> list_computing_dtypes(layer)
    [torch.float32, torch.float32]
    """
    converted = {id(parameter): dtype for parameter, dtype in list_upcast_parameters(model)}
    return [converted.get(id(one), one.dtype) for one in model.parameters()]


@contextmanager
def upcast_parameters_on_use(
    storage_dtype: torch.dtype, compute_dtype: torch.dtype
) -> Iterator[None]:
    """Inside the context, cast parameters of `storage_dtype` to `compute_dtype` on each use.

    The stored parameters do not change, and only the current thread is affected.
    """
    before = getattr(_thread, "dtypes", None)
    if before == (storage_dtype, compute_dtype):
        yield
        return
    try:
        _thread.dtypes = storage_dtype, compute_dtype
        with _UpcastingMode(storage_dtype, compute_dtype):
            yield
    finally:
        _thread.dtypes = before


class _UpcastingMode(TorchFunctionMode):
    """Torch function mode that upcasts parameters from the dtype `storage` to `dtype` on use."""

    def __init__(self, storage: torch.dtype, dtype: torch.dtype) -> None:
        super().__init__()
        self._storage = storage
        self._dtype = dtype

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        keywords = kwargs or {}
        target = _find_written_argument(function, args, keywords)
        if self._has_stored_parameter(target) or hasattr(target, _IS_VIEW):
            raise ValueError(
                "forward writes to a frozen parameter, and frozen_dtype would lose that change;"
                " compute a new tensor instead, or keep the values in a buffer"
            )
        if not self._has_stored_parameter([*args, *keywords.values()]):
            return function(*args, **keywords)
        if getattr(function, "__self__", None) is Tensor.dtype:
            return self._dtype
        is_lookup = function is F.embedding and keywords.get("max_norm") is None
        if is_lookup or getattr(function, "__name__", "") in _ACCESSOR_NAMES:
            result = function(*args, **keywords)
            if not (isinstance(result, Tensor) and result.dtype == self._storage):
                return result
            part = result.to(self._dtype)
            index = args[1] if len(args) > 1 and isinstance(args[1], tuple) else args[1:]
            if not is_lookup and not any(isinstance(one, Tensor | list) for one in index):
                # The model takes this copy for a view, so writes to it are refused.
                setattr(part, _IS_VIEW, True)
            return part
        if function is F.linear and not keywords and self._is_frozen_matrix(args[1]):
            return self._apply_linear(*args)
        if function is torch.addmm and not keywords and self._is_frozen_matrix(args[2]):
            # The layers of GPT-2.
            return self._apply_linear(args[1], args[2].T, args[0])
        converted = {key: self._upcast(value) for key, value in keywords.items()}
        return function(*self._upcast(args), **converted)

    def _has_stored_parameter(self, value: Any) -> bool:
        """Return whether a value is, or contains, a parameter in the 16-bit storage dtype."""
        if type(value) in (list, tuple):
            return any(map(self._has_stored_parameter, value))
        return isinstance(value, nn.Parameter) and value.dtype == self._storage

    def _is_frozen_matrix(self, value: Any) -> bool:
        return self._has_stored_parameter(value) and value.dim() == 2 and not value.requires_grad

    def _upcast(self, value: Any) -> Any:
        """Upcast the 16-bit parameters in a value, which may be a nested list or tuple."""
        if type(value) in (list, tuple):
            return type(value)(map(self._upcast, value))
        return value.to(self._dtype) if self._has_stored_parameter(value) else value

    def _apply_linear(self, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        """Compute `F.linear` with a 16-bit weight, upcasting one block of rows at a time."""
        device = x.device.type
        if torch.is_autocast_enabled(device) and torch.get_autocast_dtype(device) == weight.dtype:
            return F.linear(x, weight, self._upcast(bias))
        rows = max(1, (_BLOCK_ON_CPU if x.is_cpu else _BLOCK_ON_GPU) // max(1, weight.shape[1]))
        output: Tensor = _BlockwiseLinear.apply(self._upcast(x), lambda: weight.split(rows))
        return output if bias is None else output + bias.to(output.dtype)


def _find_written_argument(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the argument that a torch call modifies in place; None if it modifies none."""
    if function is F.embedding and kwargs.get("max_norm") is not None:
        return args[1]
    name = getattr(function, "__name__", "")
    has_suffix = name.endswith("_") and not name.endswith("__")
    is_in_place = has_suffix and name not in _VALUE_PRESERVING_NAMES
    return args[0] if args and (is_in_place or name in _IN_PLACE_NAMES) else kwargs.get("out")


class _BlockwiseLinear(torch.autograd.Function):
    """Autograd function for `x @ W.T` with a frozen 16-bit weight `W`, split into row blocks.

    The forward and the backward pass upcast one block at a time. This saves memory: plain autograd
    would keep the upcast weights of all layers for the backward pass.
    """

    generate_vmap_rule = True

    @staticmethod
    def forward(x: Tensor, get_blocks: Callable[[], tuple[Tensor, ...]]) -> Tensor:
        blocks = get_blocks()
        sizes = [*map(len, blocks)]
        first = F.linear(x, blocks[0].to(x.dtype))
        if len(blocks) == 1:
            return first
        # Concatenation would hold a language model's logits twice.
        output = first.new_empty((*first.shape[:-1], sum(sizes)))
        for index, (part, block) in enumerate(zip(output.split(sizes, -1), blocks, strict=True)):
            part.copy_(F.linear(x, block.to(x.dtype)) if index else first)
        return output

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
        ctx.get_blocks = inputs[1]

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        blocks = ctx.get_blocks()
        parts = gradients[0].split([len(block) for block in blocks], -1)
        products = (part @ block.to(part.dtype) for part, block in zip(parts, blocks, strict=True))
        return reduce(torch.add, products), None
