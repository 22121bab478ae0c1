"""Wrap the `forward` of single modules, in a way that copies and pickles of a model keep."""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from types import MethodType
from typing import Any, Self

from torch import nn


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
