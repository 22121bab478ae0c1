"""conf/ names its components by their public names, which stay when a module moves."""

import os
import re
import runpy

import pytest
import torch
from hydra.utils import get_object

from fedlocal.settings.targets import locate_target
from tests.support.paths import ROOT


def test_every_target_that_has_a_public_name_uses_it():
    names = runpy.run_path(str(ROOT / "docs/contributing/site/public_api.py"))["public_names"]()
    texts = (path.read_text(encoding="utf-8") for path in (ROOT / "conf").rglob("*.yaml"))
    targets = {one for text in texts for one in re.findall(r"(?m)^[^#\n]*_target_: ([\w.]+)", text)}
    assert "fedlocal.Clock" in targets
    public = {id(get_object(name)) for name in names}
    assert [one for one in targets - {*names} if id(get_object(one)) in public] == []


def test_a_misspelled_public_name_gets_a_suggestion():
    with pytest.raises(ValueError, match=r"has no Clok \(did you mean Clock"):
        locate_target("clock", "fedlocal.Clok")


def test_a_file_that_asks_for_a_gpu_does_not_initialize_the_driver(tmp_path, monkeypatch):
    """Forked jobs could not use the driver of their parent."""

    def initialize():
        raise AssertionError("the driver is initialized")

    monkeypatch.setattr(torch.cuda, "_is_compiled", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", initialize, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    source = "import torch\nFOUND = torch.cuda.is_available()\ndef found(): return FOUND\n"
    (tmp_path / "asks_for_gpu.py").write_text(source)
    assert locate_target("strategy", "asks_for_gpu.found")()
    assert "PYTORCH_NVML_BASED_CUDA_CHECK" not in os.environ
