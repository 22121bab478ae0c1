"""States of `synchronize` in every format resume to the model that their version reached."""

import pytest
import torch

from fedlocal.user_loop.saved_state import FORMAT
from tests.released.stored_synchronized_buckets import STRATEGIES, locate_state, resume_on_rank
from tests.released.stored_synchronized_states import FOLDER, train
from tests.support.released import find_stored, list_stored
from tests.support.user_loop import assert_equal, launch, single_rank

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_stored_state_resumes(number):
    stored = torch.load(FOLDER / f"format_{number}.pt", weights_only=True)
    with single_rank():
        for name, (state, expected) in stored.items():
            assert_equal(train(name, state)[1], expected, atol=1e-7, msg=name)


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("stored", list_stored("synchronized_buckets"))
def test_a_state_with_several_buckets_resumes(stored, name, tmp_path):
    folder = find_stored(stored)
    state = torch.load(locate_state(folder, name, 0), weights_only=True)
    assert len(state["buckets"]) > 1
    end = torch.load(folder / f"{name}_end.pt", weights_only=True)
    for model in launch(2, tmp_path, resume_on_rank, folder, name):
        # The weights are float32 numbers of about 1, whose last bits depend on the processor.
        assert_equal(model, end["model"], atol=1e-6)
