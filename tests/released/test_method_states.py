"""A `fedlocal.Method` resumes from states of format 5, and says where a correction may apply."""

from shutil import copytree

import pytest

from fedlocal.methods.containers import _find_named_tuple
from fedlocal.runs.checkpoints.legacy_digests import describe_reproducibly
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.slots.compress.feedback import FeedbackState
from tests.released.stored_method_states import METHODS, run
from tests.support.methods.problem import assert_close
from tests.support.released import find_stored


@pytest.mark.extended
@pytest.mark.parametrize("name", METHODS)
def test_a_stored_run_continues_like_a_new_one(name, tmp_path, caplog):
    folder = copytree(find_stored("78d0e80/method_states") / name, tmp_path / name)
    run(name, 3, folder)
    assert_close(run(name, 5, folder).model.state_dict(), run(name, 5).model.state_dict())
    assert caplog.text.count("may change after round 2") == (name != "default")


def test_moved_compressors_keep_their_stored_descriptions_and_states():
    module = "fedlocal.slots.compress.wrappers"
    assert describe_reproducibly(ErrorFeedback(TopK(0.5))).startswith(f"{module}.ErrorFeedback ")
    assert _find_named_tuple(f"{module}:FeedbackState", ("residual", "inner")) is FeedbackState
