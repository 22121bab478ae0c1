"""Each built-in method gives collated batches the run of plain pairs, or refuses them by name."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset, default_collate

import fedlocal
from fedlocal import MOON, FedLC, SignFlip
from fedlocal.slots.mixing import FLTrust
from fedlocal.slots.sampling import PowerOfChoice
from tests.support.choices import sample
from tests.support.methods.problem import drop_times
from tests.support.strategies_in_conf import ANY_MODEL, strategy_of

pytestmark = pytest.mark.extended

RNG = torch.Generator().manual_seed(0)
SETS = [TensorDataset(torch.randn(12, 3, generator=RNG), torch.arange(12) % 3) for _ in range(5)]
LOADERS = [DataLoader(one, 4, collate_fn=partial(default_collate)) for one in SETS]
OPTIONS = {
    "personal": {"personal": ["last_layer"], "buffers": "personal"},
    "fine_tuning": {"evaluate": fedlocal.Evaluate(clients=True, fine_tune_steps=2)},
    "diagnostics": {"diagnostics": True, "l2": 0.1, "clip_norm": 0.1, "runtime": "loop"},
    "callback": {"on_round": print, "loss": fedlocal.CrossEntropy(class_weights="balanced")},
    "moon": {"loss": MOON()},
    "label_counts": {"loss": FedLC()},
    "update_attack": {"attack": SignFlip(clients=[0])},
    "polled_losses": {"sampling": PowerOfChoice(), "participation": 0.5},
    "client_privacy": {"privacy": fedlocal.ClientPrivacy(seed=0)},
}


def run(sets, name, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))
    usual = {"validation": sets[0], "dtype": "float64", "device": "cpu"}
    return fedlocal.simulate(model, sets[1:], strategy_of(name), 2, 4, **usual | options)


def assert_equal_runs(name, **options):
    found, expected = (run(sets, name, **options) for sets in (LOADERS, SETS))
    torch.testing.assert_close(found.params, expected.params, atol=1e-12, rtol=0)
    assert drop_times(found)[-1] == pytest.approx(drop_times(expected)[-1], abs=1e-10)


# These read batches or schedule their clients in ways of their own.
DISTINCT = ("d_psgd", "ditto", "fedala", "fedbuff", "fedsam", "ifca", "minibatch_sgd")
# These communicate in ways of their own.
DISTINCT += ("easgd", "ef21", "power_sgd", "qsparse_local_sgd", "squarm_sgd")


@pytest.mark.parametrize(
    "name", sample([name for name in ANY_MODEL if name != "fedproto"], 100, keep=DISTINCT)
)
def test_method(name):
    assert_equal_runs(name)


@pytest.mark.parametrize("name", OPTIONS)
def test_option(name):
    assert_equal_runs("fedavg", **OPTIONS[name])


def test_a_new_client_fine_tunes_on_tensors():
    found, expected = (
        run(sets, "fedavg").adapted_model(*SETS[0].tensors) for sets in (LOADERS, SETS)
    )
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), atol=1e-12, rtol=0)


def test_methods_that_need_plain_pairs_are_refused():
    with pytest.raises(ValueError, match="class prototypes"):
        run(LOADERS, "fedproto")
    with pytest.raises(ValueError, match=r"training on the server \(FLTrust\)"):
        run(LOADERS, "fedavg", mixing=FLTrust(root_examples=4))
