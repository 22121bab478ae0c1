"""All files of a result have the permissions that the umask gives to a new file."""

import os
import stat

import pytest
from torch import nn

import fedlocal
import strategies
from fedlocal.utils.files.writing import write_atomically
from tests.support.problems.adapted import adapted, simulate
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended


@pytest.fixture(params=[0o022, 0o007, 0o077], ids=oct)
def usual_mode(request):
    old = os.umask(request.param)
    yield 0o666 & ~request.param
    os.umask(old)


def modes(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path.name: stat.S_IMODE(path.stat().st_mode) for path in files}


def test_a_run_folder(tmp_path, usual_mode):
    fedlocal.simulate(small_model(), ragged_clients(), strategies.fedavg(), 1).save(tmp_path)
    found = modes(tmp_path)
    assert "model.safetensors" in found and found == dict.fromkeys(found, usual_mode)


def test_a_folder_of_adapters(tmp_path, usual_mode):
    simulate(nn.Sequential(adapted()), strategies.fedavg(0.02, 1), 1).save_pretrained(tmp_path)
    found = modes(tmp_path)
    assert "adapter_model.safetensors" in found and found == dict.fromkeys(found, usual_mode)


def test_a_given_mode_is_kept(tmp_path, usual_mode):
    write_atomically(tmp_path / "key", lambda path: path.write_text("secret"), mode=0o600)
    assert modes(tmp_path) == {"key": 0o600}
