"""Compile the mock driver, and prepare the environment of the processes that use it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support.paths import ROOT

# The driver follows the internals of this torch, and the signatures of this CUDA runtime.
TORCH_VERSION = "2.16"
CUDA_VERSION = "13"
SITE_PACKAGES = Path(torch.__file__).parents[1]
# A header of each folder that the C files need.
HEADERS = {
    SITE_PACKAGES / f"nvidia/cu{CUDA_VERSION}/include": "driver_types.h",
    SITE_PACKAGES / "triton/backends/nvidia/include": "crt/host_defines.h",
}
# These files reveal a GPU, natively and under WSL, even if CUDA_VISIBLE_DEVICES hides it.
GPU_FILES = ("/dev/nvidiactl", "/dev/dxg")


def find_missing_requirement() -> str:
    """Return a requirement of the driver that this machine does not meet, or ""."""
    cuda = torch.version.cuda or ""
    has_headers = all((folder / name).exists() for folder, name in HEADERS.items())
    requirements = {
        "Linux": sys.platform == "linux",
        "a machine without a real GPU": not any(map(os.path.exists, GPU_FILES)),
        f"torch {TORCH_VERSION}": torch.__version__.startswith(f"{TORCH_VERSION}."),
        f"a build of torch for CUDA {CUDA_VERSION}": cuda.startswith(f"{CUDA_VERSION}."),
        "the CUDA headers of torch's dependencies": has_headers,
        "the C compiler cc": shutil.which("cc"),
    }
    return next((name for name, is_met in requirements.items() if not is_met), "")


def build_driver(folder: Path) -> dict[str, str]:
    """Build the driver, or skip the test; return the environment variables that load it.

    Child processes, such as Flower's nodes, inherit the driver.
    """
    if missing := find_missing_requirement():
        pytest.skip(f"the mock CUDA driver needs {missing}")
    library = folder / "libcuda.so.1"
    compile_library(library, Path(__file__).parent)
    _write_entry_point(folder)
    return {
        "LD_PRELOAD": str(library),
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(folder)]),
        # Other tests hide all GPUs with these two variables.
        "CUDA_VISIBLE_DEVICES": "0",
        "_FEDLOCAL_AUTO_IS_CPU": "",
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "1",
        # Otherwise torch replaces some of its kernels by Triton's.
        "TORCH_DISABLE_NATIVE_JIT": "1",
    }


def compile_library(library: Path, source_folder: Path) -> None:
    sources = sorted(source_folder.glob("*.c"))
    options = ["-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    includes = [f"-I{folder}" for folder in HEADERS]
    subprocess.run(["cc", *options, *includes, *sources, "-o", library], check=True)


def _write_entry_point(folder: Path) -> None:
    """Declare a device extension, which torch calls at the end of its import."""
    metadata = folder / "host_cuda-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: host_cuda\nVersion: 0\n")
    entry = "host_cuda = tests.support.host_cuda.install:install_kernels"
    (metadata / "entry_points.txt").write_text(f"[torch.backends]\n{entry}\n")
