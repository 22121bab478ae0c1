"""The trial of vmap is no larger than the run's groups, and precedes the first of them."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import simulate
from fedlocal.slots import Correction
from fedlocal.slots.sampling import PoissonSampling
from strategies import choco_sgd, fedavg, mime

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3
EQUAL = [(X[:6], Y[:6]), (X[6:], Y[6:])]
UNEQUAL = [(X[:6], Y[:6]), (X[7:], Y[7:])]


class MixClients(torch.autograd.Function):
    """The identity, with a vmap rule that is right only for a single client."""

    @staticmethod
    def forward(x):
        return x.clone()

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def vmap(info, in_dims, x):
        return x.flip(in_dims[0]), in_dims[0]


@dataclass(frozen=True)
class ReadsValues(Correction):
    def correct(self, grad, x, state, view):
        return grad / max(1.0, grad.norm().item())


def run(clients, strategy, hook=lambda x: None, rounds=1, **options):
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    model.register_forward_pre_hook(lambda _, inputs: hook(*inputs))
    return simulate(model, clients, strategy, rounds, 6, device="cpu", **options)


@pytest.mark.extended
@pytest.mark.parametrize("clients", [EQUAL[:1], UNEQUAL])
@pytest.mark.parametrize("kind", [fedavg, mime])
def test_clients_that_train_alone_are_tried_alone(clients, kind):
    counts = []

    def count_examples(x):
        if torch.is_grad_enabled():
            counts.append(torch.func.debug_unwrap(x).numel() // 4)

    # The batches of a custom loss are not padded.
    result = run(clients, kind(0.1, 1), count_examples, loss=lambda out, y: F.cross_entropy(out, y))
    assert max(counts) <= 6 + 1
    assert "one client at a time" not in result.executor


def test_a_trial_of_one_client_covers_the_components():
    result = run(EQUAL[:1], replace(fedavg(0.1, 1), correction=ReadsValues()))
    assert "one client at a time" in result.executor


@pytest.mark.extended
@pytest.mark.parametrize("is_mixed", [False, True])
def test_the_first_pair_is_tried_in_a_later_round(is_mixed):
    given = EQUAL, fedavg(0.1, 1), MixClients.apply if is_mixed else torch.clone, 8
    options = {"sampling": PoissonSampling(), "participation": 0.5, "seed": 0}
    result = run(*given, **options)
    sizes = [len(one.clients) for one in result.ledger.records if len(one.clients)]
    assert sizes[0] == 1 and 2 in sizes
    assert ("a different gradient" in result.executor) == is_mixed
    torch.testing.assert_close(result.params, run(*given, **options, runtime="loop").params)


def test_clients_that_keep_their_models_are_tried_at_these_models():
    # At zero weights, the gradient of two layers does not depend on the inputs.
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 3))
    model.register_forward_pre_hook(lambda _, inputs: MixClients.apply(*inputs))
    result = simulate(model, EQUAL, choco_sgd(0.1), 1, 6, device="cpu")
    assert "a different gradient" in result.executor
