"""A result that release 0.10.0 pickled has only the optional entries that its run had."""

import pickle

import torch

import fedlocal
from strategies import fedavg
from tests.support.problems.ragged import ragged_clients, small_model


def test_a_result_without_optional_entries_gives_its_summary_and_models(tmp_path):
    result = fedlocal.simulate(small_model(), ragged_clients(), fedavg(0.1, 1), 1, device="cpu")
    earlier = pickle.loads(pickle.dumps(result))
    for name in ("exchanged", "workload", "record"):
        del vars(earlier)[name]
    assert earlier.summary() == result.summary()
    assert (earlier.save(tmp_path) / "summary.json").is_file()
    torch.testing.assert_close(earlier.client_model(0).state_dict(), result.model.state_dict())
