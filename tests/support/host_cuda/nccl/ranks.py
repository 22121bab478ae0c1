"""Call a function on several ranks that have the mock NCCL library."""

import ctypes
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from tests.support.host_cuda.build import build_driver, compile_library
from tests.support.host_cuda.kernel import Kernel
from tests.support.host_cuda.tensors import list_tensors
from tests.support.host_cuda.worker import Worker
from tests.support.ranks import find_free_port

NUM_DEVICES = 4


class Ranks:
    """One process for each device; the tests share their start-up."""

    def __init__(self, folder: Path) -> None:
        environment = build_driver(folder)
        library = folder / "libmock_nccl.so"
        compile_library(library, Path(__file__).parent)
        environment |= {
            "LD_PRELOAD": f"{library} {environment['LD_PRELOAD']}",
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(NUM_DEVICES))),
            "MOCK_NCCL_DIR": str(folder),
            "MASTER_ADDR": "127.0.0.1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        self._workers = [Worker(environment, folder) for _ in range(NUM_DEVICES)]

    def call(self, size: int, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Return the results of `Worker.call` on `size` ranks with the variables of torchrun."""
        shared = {"MASTER_PORT": find_free_port(), "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size}
        with ThreadPoolExecutor(size) as threads:
            calls = [
                threads.submit(worker.call, _call_as_rank, rank, shared, function, args)
                for rank, worker in enumerate(self._workers[:size])
            ]
            try:
                for call in as_completed(calls):
                    call.result()
            except BaseException:
                # The other ranks would wait for the one that has failed.
                self.close()
                raise
        return [call.result() for call in calls]

    def close(self) -> None:
        for worker in self._workers:
            worker.close()


def read_counter(name: str) -> int:
    """Return this process's `host_waits` or `nccl_calls`."""
    return ctypes.c_long.in_dll(ctypes.CDLL(None), name).value


def _call_as_rank(rank: int, shared: dict, function: Callable[..., Any], args: tuple) -> Any:
    variables = shared | {"RANK": rank, "LOCAL_RANK": rank}
    os.environ.update({name: str(value) for name, value in variables.items()})
    # A new process starts on the first device.
    torch.cuda.set_device(0)
    launch = Kernel._launch

    def launch_on_device(kernel: Kernel, keys: Any, args: tuple, kwargs: dict) -> Any:
        devices = [x.device for x in list_tensors((args, kwargs)) if x.is_cuda]
        if len({*devices}) > 1 and kernel._name != "copy_":
            raise RuntimeError(f"Expected all tensors on one device: {devices} ({kernel._name})")
        with torch.cuda.device(devices[0] if devices else kwargs.get("device")):
            return launch(kernel, keys, args, kwargs)

    with patch.object(Kernel, "_launch", launch_on_device):
        return function(*args)
