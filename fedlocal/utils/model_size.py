"""Refuse a model that cannot fit into memory, before it is allocated."""

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

import psutil
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from fedlocal.utils.memory import free_memory

# Bytes of parameters below which the free memory is not looked up.
_SMALL = 1 << 26


def check_model_fits(nbytes: int, copies: int = 1) -> None:
    """Raise MemoryError unless this many further copies of the parameters fit into memory."""
    if nbytes > _SMALL:
        _check(nbytes, copies, _available())


@contextmanager
def refusing_huge_models() -> Iterator[None]:
    """Raise MemoryError once the new parameters exceed the available memory.

    A layer registers a parameter before it writes to it, so the memory is not yet in use.
    """
    available, total = _available(), 0
    alive: WeakValueDictionary[int, nn.Parameter] = WeakValueDictionary()

    def count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        nonlocal total
        if not parameter.is_cpu or nn.parameter.is_lazy(parameter):
            return
        alive[id(parameter)], total = parameter, total + parameter.nbytes
        if total > available:
            # Tied and replaced parameters have been counted more than once.
            total = sum(each.nbytes for each in alive.values())
            _check(total, 1, available)

    with register_module_parameter_registration_hook(count):
        yield


def _available() -> int:
    return free_memory() + psutil.swap_memory().free


def _check(nbytes: int, copies: int, available: int) -> None:
    from rich.filesize import decimal

    if copies * nbytes > available:
        more = f", a run needs memory for {copies} copies of them" if copies > 1 else ""
        raise MemoryError(
            f"the model's parameters take at least {decimal(nbytes)}{more}, and"
            f" {decimal(available)} are available"
        )
