"""Refuse a model that cannot fit into memory, before it is allocated."""

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

from rich.filesize import decimal
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from fedlocal.utils.memory import is_out_of_memory, read_available_memory_with_swap

# Bytes of parameters below which the free memory is not looked up.
_MIN_CHECKED_BYTES = 1 << 26


def check_model_fits_in_memory(nbytes: int, copies: int = 1) -> None:
    """Raise MemoryError unless `copies` more copies of a model fit into the free RAM and swap.

    `nbytes` is the size of the model's parameters. Models of up to 64 MiB are not checked.
    """
    if nbytes > _MIN_CHECKED_BYTES:
        _check_copies_fit(nbytes, copies, read_available_memory_with_swap())


@contextmanager
def guard_parameter_memory() -> Iterator[None]:
    """Raise MemoryError once the parameters created in the context exceed the available memory.

    A layer registers a parameter before it writes to it, so the memory is not yet in use.
    """
    available = read_available_memory_with_swap()
    total = 0
    alive: WeakValueDictionary[int, nn.Parameter] = WeakValueDictionary()

    def count_parameter(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        nonlocal total
        if not parameter.is_cpu or nn.parameter.is_lazy(parameter):
            return
        total += parameter.nbytes
        alive[id(parameter)] = parameter
        if total > available:
            # Tied and replaced parameters have been counted more than once.
            total = sum(each.nbytes for each in alive.values())
            _check_copies_fit(total, 1, available)

    try:
        with register_module_parameter_registration_hook(count_parameter):
            yield
    except RuntimeError as error:
        # Under a `ulimit`, the allocation fails before its parameter is registered.
        if is_out_of_memory(error) and total > _MIN_CHECKED_BYTES:
            raise MemoryError(
                f"{_describe_model_size(sum(each.nbytes for each in alive.values()))}, and its next"
                " tensor does not fit"
            ) from error
        raise


def _describe_model_size(nbytes: int) -> str:
    """Return the clause that states the size of a model's parameters in an out-of-memory error."""
    return f"the model's parameters take at least {decimal(nbytes)}"


def _check_copies_fit(nbytes: int, copies: int, available: int) -> None:
    """Raise MemoryError if `copies` copies of `nbytes` exceed the available bytes."""
    if copies * nbytes > available:
        more = f", a run needs memory for {copies} copies of them" if copies > 1 else ""
        raise MemoryError(
            f"{_describe_model_size(nbytes)}{more}, and {decimal(available)} are available"
        )
