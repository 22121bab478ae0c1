"""States of `synchronize` in every format resume to the model that their version reached."""

import pytest
import torch

from fedlocal import synchronize
from tests.released.stored_synchronized_buckets import STRATEGIES, locate_state, resume_on_rank
from tests.released.stored_synchronized_states import FOLDER, train
from tests.support.equal_weights import scaffold, vrl_sgd
from tests.support.released import find_stored, list_stored
from tests.support.user_loop import assert_equal, launch, single_rank

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("file", sorted(file.name for file in FOLDER.glob("*.pt")))
def test_a_stored_state_resumes(file):
    stored = torch.load(FOLDER / file, weights_only=True)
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


@pytest.mark.parametrize(
    ("strategy", "stored"),
    [
        (vrl_sgd(drift_rate=0.5), "_DampedDriftCorrection(drift_rate=0.5)"),
        (scaffold(drift_rate=0.5), "_DampedVariates(drift_rate=0.5)"),
        (scaffold(drift_rate=0.5, weights="examples"), "_DampedWeightedVariates(drift_rate=0.5)"),
    ],
)
def test_format_2_names_a_stated_drift_rate_by_another_class(strategy, stored):
    model = torch.nn.Linear(2, 2)
    with single_rank():
        sync = synchronize(model, torch.optim.SGD(model.parameters(), 0.1), strategy, examples=8)
        state = sync.state_dict() | {"fedlocal_format": 2}
        state["settings"]["the strategy's correction"] = stored
        sync.load_state_dict(state)
        state["settings"]["the strategy's correction"] = stored.replace("0.5", "0.25")
        with pytest.raises(ValueError, match=r"drift_rate=0\.25\) in the saved state"):
            sync.load_state_dict(state)


def test_a_state_with_equal_weights_names_the_setting_that_resumes_it():
    def start(strategy):
        model = torch.nn.Linear(2, 2)
        return synchronize(model, torch.optim.SGD(model.parameters(), 0.1), strategy, examples=8)

    with single_rank():
        state = start(vrl_sgd()).state_dict()
        with pytest.raises(ValueError, match="give the strategy weights='uniform'"):
            start(vrl_sgd(weights=None)).load_state_dict(state)
