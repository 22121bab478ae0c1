"""A result that an earlier release pickled lacks the later fields."""

import pickle

import torch

import fedlocal
from strategies import fedavg
from tests.support.problems.ragged import ragged_clients, small_model


def test_a_result_without_merged_adapters_gives_its_summary_and_models():
    result = fedlocal.simulate(small_model(), ragged_clients(), fedavg(0.1, 1), 1, device="cpu")
    earlier = pickle.loads(pickle.dumps(result))
    del vars(earlier)["merged"]
    assert earlier.summary() == result.summary()
    torch.testing.assert_close(earlier.client_model(0).state_dict(), result.model.state_dict())
