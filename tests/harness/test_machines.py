"""The tests do not depend on the machine's GPUs or operating system."""

import re
import subprocess
import sys
from itertools import chain

import pytest
import torch

from fedlocal.utils.machine import systems
from fedlocal.utils.machine.device import pick_device
from tests.support.devices import CPU_ONLY
from tests.support.paths import ROOT
from tests.support.systems import NOT_ON_WINDOWS, find_skip_reason


@pytest.mark.parametrize("backend", [torch.cuda, torch.backends.mps], ids=["cuda", "mps"])
def test_auto_is_the_cpu_beside_a_gpu(backend, monkeypatch):
    monkeypatch.setattr(backend, "is_available", lambda: True)
    assert pick_device("auto").type == "cpu"


def test_a_subprocess_inherits_the_choice_of_the_cpu():
    program = "import os, sys; print(*map(os.getenv, sys.argv[1:]))"
    output = subprocess.check_output([sys.executable, "-c", program, *CPU_ONLY], text=True)
    assert output.split() == [*CPU_ONLY.values()]


def test_the_skips_for_windows_name_existing_tests():
    for beginning in chain(*NOT_ON_WINDOWS.values()):
        file, function = re.match(r"([^:]+):*(\w*)", beginning).groups()
        assert f"def {function}" in (ROOT / file).read_text(encoding="utf-8"), beginning


@pytest.mark.parametrize(
    ("system", "reason"), [("Windows", "on Windows, there is no SIGKILL"), ("Linux", None)]
)
def test_only_windows_skips_a_listed_file(system, reason, monkeypatch):
    monkeypatch.setattr(systems, "system", lambda: system)
    assert find_skip_reason("tests/flower/host/test_process_groups.py") == reason
    assert find_skip_reason("tests/flower") is None
