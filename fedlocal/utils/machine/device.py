"""Select, share and describe a run's device, query its memory, and wait for its work."""

import os
import re
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from time import perf_counter
from typing import NamedTuple
from weakref import WeakValueDictionary

import torch
from rich.filesize import decimal
from torch import Tensor, nn
from torch.backends import cudnn
from torch.nn.modules.module import register_module_parameter_registration_hook

from fedlocal.utils.machine.memory import is_out_of_memory, read_available_memory_with_swap
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

# Environment variable with the fraction of a GPU's memory that a process may plan with.
MEMORY_SHARE_VARIABLE = "FEDLOCAL_MEMORY_SHARE"
# Environment variable with which the tests keep `device=auto` on the CPU; MPS cannot be hidden.
AUTO_IS_CPU = "_FEDLOCAL_AUTO_IS_CPU"
# torch's errors for a driver that is older than its CUDA, with the driver's CUDA version as in
# 12040, and for a GPU that its build has no kernels for.
_OLD_DRIVER = re.compile(r"driver on your system is too old(?: \(found version (\d+)(\d{3})\))?")
_NO_KERNELS = "no kernel image is available"
_INSTALL_ADVICE = "install fedlocal in a new environment with uv pip install --torch-backend"

# Environment variable with the `GpuShare` of a process, which its subprocesses inherit.
ASSIGNED_GPU = "FEDLOCAL_ASSIGNED_GPU"

# Bytes of parameters below which the free memory is not looked up.
_MIN_CHECKED_BYTES = 1 << 26


def pick_device(device: str) -> torch.device:
    """Return the device of this name; "auto" is CUDA if available, else MPS, else the CPU.

    Unless the name has an index, the processes of `torchrun` take a machine's GPUs in turn, and a
    parallel job of a sweep takes the GPU that is assigned to it. The device becomes the thread's
    current one, which kernels of users' models work on. "auto" warns of an unusable GPU.

    Raises:
        ValueError: No tensor can be created on the device and read back.
    """
    if not isinstance(device, str | torch.device):
        raise ValueError(f"device must be a name such as 'cpu' or 'cuda:0', got {device!r}")
    name = _resolve_auto_device() if device == "auto" else str(device)
    try:
        chosen = _select_assigned_gpu(torch.device(name))
        if name != "cpu":
            torch.zeros(1, device=chosen).item()
    except (RuntimeError, AssertionError) as error:
        raise ValueError(_explain_device_error(name, error)) from error
    if chosen.type != "cpu" and chosen.index is not None:
        torch.accelerator.set_device_index(chosen)
    return chosen


def _resolve_auto_device() -> str:
    """Resolve `device=auto` to "cuda", "mps" or "cpu"."""
    if os.environ.get(AUTO_IS_CPU):
        return "cpu"
    # torch's own warning about the driver names no way to install another build.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "CUDA initialization|.*NVML")
        if torch.cuda.is_available():
            return "cuda"
        if torch.version.cuda and (reason := _explain_cuda_unavailable()):
            log_warning_once(
                log, f"device=auto uses the CPU although this machine has a GPU: {reason}"
            )
    if not torch.backends.mps.is_available():
        return "cpu"
    # A virtual Mac may list MPS without memory.
    try:
        torch.zeros(1, device="mps").item()
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        log_warning_once(log, f"device=auto uses the CPU, because MPS holds no tensor: {reason}")
        return "cpu"
    return "mps"


def _explain_cuda_unavailable() -> str:
    """Return why CUDA does not start on a machine with an NVIDIA GPU; "" on other machines."""
    try:
        torch.zeros(1, device="cuda")
    except (RuntimeError, AssertionError) as error:
        # torch counts the GPUs through NVML, which works with any driver, but only on Linux.
        if _OLD_DRIVER.search(str(error)) or torch.cuda.device_count():
            return _explain_cuda_error(error)
    return ""


def _select_assigned_gpu(device: torch.device) -> torch.device:
    """Return the GPU that this process should use, for a device without an index such as "cuda".

    If a sweep's launcher has assigned a GPU, that GPU is used, and the allowed fraction of its
    memory is stored in the environment variable `FEDLOCAL_MEMORY_SHARE`. Otherwise `LOCAL_RANK`
    selects the GPU. Without either, or for an indexed, CPU or MPS device, `device` is returned.
    """
    rank = os.environ.get("LOCAL_RANK")
    assigned = read_assigned_gpu()
    if (rank, assigned) == (None, None) or device.index is not None or not count_gpus(device):
        return device
    if assigned is None:
        return torch.device(device.type, int(rank or 0) % count_gpus(device))
    os.environ[MEMORY_SHARE_VARIABLE] = str(assigned.memory)
    return torch.device(device.type, assigned.gpu)


def _explain_device_error(device: str, error: Exception) -> str:
    """Return the user-facing message, with a remedy, for a device name on which torch failed."""
    kind, _, index = device.partition(":")
    if kind == "cuda":
        count = torch.cuda.device_count()
        is_counted = (index or "0") in map(str, range(count))
        if is_counted or _OLD_DRIVER.search(str(error)):
            reason = _explain_cuda_error(error)
            return f"torch cannot use {device!r}: {reason}; device=cpu runs without the GPU"
        has = f"CUDA devices 0 to {count - 1}" if count else "no CUDA device"
        built = "" if torch.version.cuda else "; this torch is built without CUDA"
        return f"torch finds {has} on this machine, got {device!r}{built}; use device=cpu or auto"
    if kind == "mps":
        return f"torch finds no MPS device on this machine, got {device!r}; use device=cpu or auto"
    return f"device must be auto, or cpu, cuda, cuda:1 or mps if the machine has it, got {device!r}"


def _explain_cuda_error(error: Exception) -> str:
    """Return why torch cannot use a GPU, with the remedy if it is known."""
    built = f"this torch is built for CUDA {torch.version.cuda}"
    if old := _OLD_DRIVER.search(str(error)):
        supported = f"supports only CUDA {old[1]}.{int(old[2]) // 10}" if old[1] else "is too old"
        return (
            f"the NVIDIA driver {supported}, and {built}; update the driver, or"
            f" {_INSTALL_ADVICE}=auto"
        )
    if _NO_KERNELS in str(error):
        return (
            f"{built} and has no kernels for this GPU; {_INSTALL_ADVICE}=cu126 for an older GPU"
            " such as a V100, or with --torch-backend=auto for a newer one"
        )
    return str(error).partition("\n")[0].removesuffix(".")


def count_gpus(device: torch.device) -> int:
    """Return the number of visible GPUs of a device's type; 0 for the CPU and MPS.

    Processes are assigned to these GPUs by index. On a Mac all processes share the one GPU without
    an index.
    """
    return 0 if device.type in ("cpu", "mps") else torch.get_device_module(device).device_count()


def get_gpu_name(device: torch.device) -> str:
    """Return the name of a GPU, such as "NVIDIA A100"; "" where torch knows none."""
    module = torch.get_device_module(device)
    return module.get_device_name(device) if hasattr(module, "get_device_name") else ""


def describe_device(device: torch.device) -> str:
    """Return a device with its product name, such as "cuda:0 (NVIDIA A100)".

    >>> describe_device(torch.device("cpu"))
    'cpu'
    """
    name = get_gpu_name(device)
    return f"{device} ({name})" if name else str(device)


def get_gpu_memory_budget(device: torch.device) -> int:
    """Return the bytes of GPU memory that this process may plan to use.

    This is the GPU's total memory times the fraction in `FEDLOCAL_MEMORY_SHARE` (by default 1),
    which is smaller when parallel jobs share the GPU.
    """
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
    else:
        total = torch.get_device_module(device).get_device_properties(device).total_memory
    return int(total * float(os.environ.get(MEMORY_SHARE_VARIABLE, "1")))


def measure_available_gpu_bytes(device: torch.device) -> int:
    """Return the bytes that this process can still allocate on a GPU, within its budget and cap."""
    cuda = torch.get_device_module(device)
    free, total = cuda.mem_get_info(device)
    cap = int(total * cuda.get_per_process_memory_fraction(device))
    usable = min(free + cuda.memory_reserved(device), cap, get_gpu_memory_budget(device))
    return usable - cuda.memory_allocated(device)


@cache
def has_float64(device: torch.device) -> bool:
    """Return whether a device supports float64; Apple's GPUs (MPS) do not."""
    try:
        torch.zeros((), dtype=torch.float64, device=device)
    except TypeError:
        return False
    return True


def to_float64(t: Tensor) -> Tensor:
    """Convert a small tensor to float64, moving it to the CPU if its device lacks that dtype."""
    return (t if has_float64(t.device) else t.cpu()).double()


def read_synchronized_time(device: torch.device) -> float:
    """Wait for the device's pending work, and return `perf_counter()` in seconds."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return perf_counter()


@contextmanager
def use_cudnn_determinism(deterministic: bool | None) -> Iterator[None]:
    """Set cuDNN's process-wide `deterministic` and `benchmark` flags inside the context.

    A CUDA graph keeps the kernels of its capture, so a run has one mode from beginning to end.

    True allows only kernels that give the same bits at every call. False lets cuDNN time its
    kernels and take the fastest. None changes nothing.
    """
    if deterministic is None:
        yield
        return
    if not isinstance(deterministic, bool):
        raise ValueError(f"deterministic must be true, false or null (None), got {deterministic!r}")
    before = cudnn.deterministic, cudnn.benchmark
    cudnn.deterministic = deterministic
    cudnn.benchmark = not deterministic
    try:
        yield
    finally:
        cudnn.deterministic, cudnn.benchmark = before


class GpuShare(NamedTuple):
    """The GPU and the fraction of its memory that are assigned to one parallel job of a sweep.

    The assignment is ignored if the job names a specific GPU, as with `device=cuda:1`.

    Attributes:
        gpu: Index of the GPU.
        memory: Fraction of the GPU's memory that the job may use.
    """

    gpu: int
    memory: float

    def to_environment(self) -> dict[str, str]:
        """Return the environment variable that `read_assigned_gpu` reads."""
        return {ASSIGNED_GPU: f"{self.gpu} {self.memory}"}


def read_assigned_gpu() -> GpuShare | None:
    """Return the GPU that a launcher has assigned to this process; None if there is none."""
    gpu, _, memory = os.environ.get(ASSIGNED_GPU, "").partition(" ")
    return GpuShare(int(gpu), float(memory)) if gpu else None


class GpuPool:
    """Assigns a machine's GPUs to the jobs of a sweep that run in parallel.

    Each GPU gets a fixed number of concurrent jobs, according to the fraction of its memory that is
    free. These jobs split the free memory equally.

    Attributes:
        shares: The GPU index and memory fraction for each of the concurrent jobs.

    >>> [share.gpu for share in GpuPool([1.0, 1.0], 3).shares]
    [0, 1, 0]
    >>> GpuPool([0.1, 1.0], 2).shares
    [GpuShare(gpu=1, memory=0.5), GpuShare(gpu=1, memory=0.5)]
    """

    def __init__(self, free: Sequence[float], num_jobs: int) -> None:
        """Plan `num_jobs` concurrent jobs, given the `free` fraction of each GPU's memory."""
        self._free = free if any(free) else [1.0] * len(free)
        gpus = list[int]()
        for _ in range(num_jobs):
            gpus.append(self._find_least_busy(range(len(free)), Counter(gpus)))
        self.shares = [GpuShare(gpu, self._free[gpu] / gpus.count(gpu)) for gpu in gpus]

    def choose_share(self, taken: Iterable[GpuShare]) -> GpuShare:
        """Return a share of the least busy GPU, given the shares of the running jobs."""
        running = [*taken]
        left = {share.gpu: share for share in Counter(self.shares) - Counter(running)}
        return left[self._find_least_busy(sorted(left), Counter(one.gpu for one in running))]

    def _find_least_busy(self, gpus: Iterable[int], jobs: Counter[int]) -> int:
        """Return the GPU with the most memory for one more job, given each GPU's job count."""
        return max(gpus, key=lambda gpu: self._free[gpu] / (jobs[gpu] + 1))


def count_visible_gpus() -> int:
    """Return the number of GPUs of this machine's accelerator; 0 without one."""
    kind = _find_accelerator()
    return 0 if kind is None else torch.get_device_module(kind).device_count()


def measure_free_gpu_fractions() -> list[float]:
    """Return the free fraction of each visible GPU's memory; [] without a GPU.

    The fractions are rounded to tenths, so that idle GPUs are equal and a job's plan does not
    depend on a few megabytes. The query starts the driver on every GPU, after which a process
    cannot fork jobs: call it in a process of its own.
    """
    count = count_visible_gpus()
    if count <= 1:
        return [1.0] * count
    fractions = list[float]()
    for gpu in range(count):
        try:
            free, total = torch.get_device_module(_find_accelerator()).mem_get_info(gpu)
        except RuntimeError:
            # The GPU is full, or another program has it in exclusive mode.
            fractions.append(0.0)
        else:
            fractions.append(round(free / total, 1))
    return fractions


def _find_accelerator() -> torch.device | None:
    """Return the available accelerator as a device without an index, preferring CUDA; else None."""
    if torch.cuda.is_available():
        return torch.device("cuda")
    return torch.accelerator.current_accelerator(check_available=True)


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
            size = decimal(sum(each.nbytes for each in alive.values()))
            raise MemoryError(
                f"the model's parameters take at least {size}, and its next tensor does not fit"
            ) from error
        raise


def _check_copies_fit(nbytes: int, copies: int, available: int) -> None:
    """Raise MemoryError if `copies` copies of `nbytes` exceed the available bytes."""
    if copies * nbytes > available:
        more = f", a run needs memory for {copies} copies of them" if copies > 1 else ""
        raise MemoryError(
            f"the model's parameters take at least {decimal(nbytes)}{more}, and"
            f" {decimal(available)} are available"
        )
