"""Selection of a run's device by name, and the time when its work is done."""

import os
from functools import cache
from time import perf_counter

import torch
from torch import Tensor


def pick_device(device: str) -> torch.device:
    """Return the device of this name; "auto" is CUDA if available, else MPS, else the CPU.

    Each process of `torchrun` has a CUDA device of its own. The device becomes the thread's current
    one, which kernels of users' models work on.

    Raises:
        ValueError: No tensor can be created on the device and read back.
    """
    if not isinstance(device, str | torch.device):
        raise ValueError(f"device must be a name such as 'cpu' or 'cuda:0', got {device!r}")
    if device == "auto":
        chosen = _automatic()
    else:
        try:
            torch.zeros(1, device=device).item()
        except (RuntimeError, AssertionError) as error:
            raise ValueError(_no_device(str(device))) from error
        chosen = torch.device(device)
    if chosen.type != "cpu" and chosen.index is not None:
        torch.accelerator.set_device_index(chosen)
    return chosen


def _automatic() -> torch.device:
    if torch.cuda.is_available():
        own = os.environ.get("LOCAL_RANK")
        return torch.device("cuda" if own is None else f"cuda:{own}")
    return torch.device("mps" if torch.backends.mps.is_available() else "cpu")


def device_memory(device: torch.device) -> int:
    """Return the bytes of a GPU's memory that this process may plan with."""
    if device.type == "mps":
        return torch.mps.recommended_max_memory()
    return torch.get_device_module(device).get_device_properties(device).total_memory


@cache
def has_float64(device: torch.device) -> bool:
    """Return whether a device can hold numbers in float64, as Apple's GPUs (MPS) cannot."""
    try:
        torch.zeros((), dtype=torch.float64, device=device)
    except TypeError:
        return False
    return True


def in_float64(t: Tensor) -> Tensor:
    """Return a small tensor in float64; on the CPU where its own device has none."""
    return (t if has_float64(t.device) else t.cpu()).double()


def seconds_when_done(device: torch.device) -> float:
    """Return the time in seconds at which the device has finished all of its work so far."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return perf_counter()


def _no_device(device: str) -> str:
    kind = device.partition(":")[0]
    if kind == "cuda":
        count = torch.cuda.device_count()
        has = f"CUDA devices 0 to {count - 1}" if count else "no CUDA device"
        built = "" if torch.version.cuda else "; this torch is built without CUDA"
        return f"torch finds {has} on this machine, got {device!r}{built}; use device=cpu or auto"
    if kind == "mps":
        return f"torch finds no MPS device on this machine, got {device!r}; use device=cpu or auto"
    return f"device must be auto, or cpu, cuda, cuda:1 or mps if the machine has it, got {device!r}"
