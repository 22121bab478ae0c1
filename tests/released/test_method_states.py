"""A `fedlocal.Method` resumes from states of format 5, and says where a correction may apply."""

from pathlib import Path
from shutil import copytree

import pytest

from tests.released.stored_method_states import METHODS, run
from tests.support.methods.problem import assert_close


@pytest.mark.parametrize("name", METHODS)
def test_a_stored_run_continues_like_a_new_one(name, tmp_path, caplog):
    folder = copytree(Path(__file__).parent / "78d0e80/method_states" / name, tmp_path / name)
    run(name, 3, folder)
    assert_close(run(name, 5, folder).model.state_dict(), run(name, 5).model.state_dict())
    assert caplog.text.count("may change after round 2") == (name != "default")
