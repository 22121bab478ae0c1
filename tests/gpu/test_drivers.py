"""Messages for a GPU that torch's build cannot use."""

import warnings
from unittest.mock import Mock

import pytest
import torch

from fedlocal.utils.machine.device import pick_device
from fedlocal.utils.run_warnings import _log_first_occurrence

TOO_OLD = (
    "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU"
    " driver by downloading and installing a new version"
)
ADVICE = (
    "the NVIDIA driver supports only CUDA 12.4, and this torch is built for CUDA 13.2; update the"
    " driver, or install fedlocal in a new environment with uv pip install --torch-backend=auto"
)


@pytest.fixture
def machine(monkeypatch):
    """Return a function that makes every CUDA tensor fail with an error."""
    zeros = torch.zeros

    def fail(error, counted=1, starts=False):
        def is_available():
            if not starts:
                warnings.warn(f"CUDA initialization: {error}", stacklevel=2)
            return starts

        def create(size, device):
            if torch.device(device).type == "cuda":
                raise RuntimeError(error)
            return zeros(size)

        monkeypatch.setattr(torch.cuda, "is_available", is_available)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: counted)
        monkeypatch.setattr(torch, "zeros", create)

    monkeypatch.setattr(torch.version, "cuda", "13.2")
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    _log_first_occurrence.cache_clear()
    return fail


def refusal(name):
    with pytest.raises(ValueError) as caught:
        pick_device(name)
    return str(caught.value)


# On Windows torch counts no GPU with such a driver.
@pytest.mark.parametrize("counted", [1, 0])
def test_an_old_driver_is_named_with_the_install_option(machine, caplog, counted):
    machine(TOO_OLD, counted)
    assert refusal("cuda") == f"torch cannot use 'cuda': {ADVICE}; device=cpu runs without the GPU"
    assert pick_device("auto") == pick_device("auto") == pick_device("cpu")
    assert caplog.messages == [
        f"device=auto uses the CPU although this machine has a GPU: {ADVICE}"
    ]


def test_another_cause_is_kept(machine, caplog):
    machine("Error 803: system has unsupported display driver / cuda driver combination\nadvice")
    assert "driver combination; device=cpu runs" in refusal("cuda:0")
    assert refusal("cuda:1").startswith("torch finds CUDA devices 0 to 0 on this machine")
    assert pick_device("auto").type == "cpu" and "Error 803" in caplog.text


@pytest.mark.parametrize("name", ["auto", "cuda"])
def test_a_gpu_without_kernels_is_refused(machine, name):
    machine("CUDA error: no kernel image is available for execution on the device", starts=True)
    assert "has no kernels for this GPU" in refusal(name)
    assert "--torch-backend=cu126" in refusal(name)


def test_a_machine_without_a_gpu_gets_no_warning(machine, caplog):
    machine("Found no NVIDIA driver on your system.", counted=0)
    assert pick_device("auto").type == "cpu" and not caplog.text


def test_auto_uses_the_cpu_if_mps_holds_no_tensor(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(torch, "zeros", Mock(side_effect=RuntimeError("MPS is out of memory")))
    _log_first_occurrence.cache_clear()
    assert pick_device("auto") == torch.device("cpu")
    assert "uses the CPU, because MPS holds no tensor: MPS is out of memory" in caplog.text
