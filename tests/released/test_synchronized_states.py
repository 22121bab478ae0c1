"""States of `synchronize` in every format resume to the model that their version reached."""

import pytest
import torch

from fedlocal.user_loop.saved_state import FORMAT
from tests.released.stored_synchronized_states import FOLDER, train
from tests.support.user_loop import assert_equal, single_rank

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_stored_state_resumes(number):
    stored = torch.load(FOLDER / f"format_{number}.pt", weights_only=True)
    with single_rank():
        for name, (state, expected) in stored.items():
            assert_equal(train(name, state)[1], expected, atol=1e-7, msg=name)
