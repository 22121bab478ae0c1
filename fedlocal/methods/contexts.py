"""Isolate a hook from the context managers that are active in its caller, such as autocast."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any

import torch

from fedlocal.utils.torch_private import (
    Accessors,
    list_torch_state_accessors,
    reset_autocast_nesting,
    restore_autocast_nesting,
)


@contextmanager
def use_default_torch_modes(device: torch.device) -> Iterator[None]:
    """Enable gradients, and disable inference mode and autocast, within the block."""
    with ExitStack() as stack:
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        for kind in filter(torch.is_autocast_enabled, {"cpu", device.type}):
            torch.set_autocast_enabled(kind, False)
            stack.callback(torch.set_autocast_enabled, kind, True)
        # Only the outermost autocast clears the cache of cast weights, even if it is disabled.
        stack.callback(restore_autocast_nesting, reset_autocast_nesting())
        yield


class ContextSnapshot:
    """A snapshot of torch's global settings and the context variables, in which to run code later.

    Simulated clients train while the server's `aggregate` hook iterates over their replies. Running
    them in an earlier snapshot keeps that hook's contexts, such as autocast, from affecting them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._settings = _list_torch_setting_accessors(device.type)
        self._values = self._read_settings()
        self._variables = copy_context()

    def run(self, function: Callable[[], Any]) -> Any:
        """Call a function outside all contexts entered since this object was created."""
        with ExitStack() as stack:
            for (get, put), outer in zip(self._settings, self._values, strict=True):
                if (inner := get()) != outer:
                    put(outer)
                    stack.callback(put, inner)
            stack.enter_context(use_default_torch_modes(self._device))
            result = self._variables.run(function)
            # A global flag that one client sets holds for the next, as in a plain loop.
            self._values = self._read_settings()
            return result

    def _read_settings(self) -> list[Any]:
        """Return the current value of each tracked torch setting."""
        return [get() for get, _ in self._settings]


def _list_torch_setting_accessors(device_type: str) -> list[Accessors]:
    """Return (getter, setter) for each global torch setting that a context manager may change.

    Examples are the cuDNN flags and the autocast dtype of the device type `device_type`.
    """
    cuda = torch.backends.cuda
    cudnn = torch.backends.cudnn
    mkldnn = torch.backends.mkldnn
    flags = [(cudnn, name) for name in ("enabled", "benchmark", "deterministic")]
    flags += [(mkldnn, "enabled"), (mkldnn, "deterministic")]
    return [
        *list_torch_state_accessors(),
        (torch.get_default_dtype, torch.set_default_dtype),
        (
            partial(torch.get_autocast_dtype, device_type),
            partial(torch.set_autocast_dtype, device_type),
        ),
        (torch.is_autocast_cache_enabled, torch.set_autocast_cache_enabled),
        (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        *((partial(getattr, *flag), partial(setattr, *flag)) for flag in flags),
        *(
            (getattr(cuda, f"{kernel}_sdp_enabled"), getattr(cuda, f"enable_{kernel}_sdp"))
            for kernel in ("flash", "mem_efficient", "math", "cudnn")
        ),
    ]
