"""Select and describe a run's device, query its memory, and wait for its work."""

import os
from functools import cache
from time import perf_counter

import torch
from torch import Tensor

# Environment variable with the fraction of a GPU's memory that a process may plan with.
MEMORY_SHARE = "FEDLOCAL_MEMORY_SHARE"


def pick_device(device: str) -> torch.device:
    """Return the device of this name; "auto" is CUDA if available, else MPS, else the CPU.

    The processes of `torchrun` take a machine's GPUs in turn, unless the name has an index. The
    device becomes the thread's current one, which kernels of users' models work on.

    Raises:
        ValueError: No tensor can be created on the device and read back.
    """
    if not isinstance(device, str | torch.device):
        raise ValueError(f"device must be a name such as 'cpu' or 'cuda:0', got {device!r}")
    try:
        chosen = _of_local_rank(torch.device(_automatic() if device == "auto" else device))
        if device != "auto":
            torch.zeros(1, device=chosen).item()
    except (RuntimeError, AssertionError) as error:
        raise ValueError(_no_device(str(device))) from error
    if chosen.type != "cpu" and chosen.index is not None:
        torch.accelerator.set_device_index(chosen)
    return chosen


def _automatic() -> str:
    if torch.cuda.is_available():
        return "cuda"
    return "mps" if torch.backends.mps.is_available() else "cpu"


def _of_local_rank(device: torch.device) -> torch.device:
    rank = os.environ.get("LOCAL_RANK")
    if rank is None or device.index is not None or not (count := gpu_count(device)):
        return device
    return torch.device(device.type, int(rank) % count)


def gpu_count(device: torch.device) -> int:
    """Return the number of visible GPUs of a device's type; 0 for the CPU and MPS.

    Processes are assigned to these GPUs by index. On a Mac all processes share the one GPU without
    an index.
    """
    return 0 if device.type in ("cpu", "mps") else torch.get_device_module(device).device_count()


def product_name(device: torch.device) -> str:
    """Return the name of a GPU, such as "NVIDIA A100"; "" where torch knows none."""
    module = torch.get_device_module(device)
    return module.get_device_name(device) if hasattr(module, "get_device_name") else ""


def describe_device(device: torch.device) -> str:
    """Return a device with its product name, such as "cuda:0 (NVIDIA A100)".

    >>> describe_device(torch.device("cpu"))
    'cpu'
    """
    name = product_name(device)
    return f"{device} ({name})" if name else str(device)


def device_memory(device: torch.device) -> int:
    """Return the bytes of a GPU's memory that this process may plan with: its share of them."""
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
    else:
        total = torch.get_device_module(device).get_device_properties(device).total_memory
    return int(total * float(os.environ.get(MEMORY_SHARE, "1")))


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
