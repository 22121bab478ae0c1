"""Models that cache values in eval mode are scored as the models that a run returns."""

from functools import cache

import pytest
import torch
from timm.models.tiny_vit import Attention
from torch import nn
from torch.nn import functional as F

import fedlocal
from strategies import ditto, fedavg, ifca, per_fedavg

pytestmark = pytest.mark.extended


class Plain(nn.Module):
    """A linear model whose subclasses cache its weight in eval mode."""

    def __init__(self):
        super().__init__()
        self.layer, self.cached = nn.Linear(8, 3), None

    def evaluated_weight(self):
        return self.layer.weight

    def forward(self, x):
        weight = self.layer.weight if self.training else self.evaluated_weight()
        return F.linear(x, weight, self.layer.bias)


class NeverCleared(Plain):
    def evaluated_weight(self):
        if self.cached is None:
            self.cached = self.layer.weight.detach().clone()
        return self.cached


class InBuffer(Plain):
    def __init__(self):
        super().__init__()
        self.register_buffer("kept", torch.zeros(3, 8), persistent=False)

    def evaluated_weight(self):
        if not self.kept.any():
            self.kept.copy_(self.layer.weight.detach())
        return self.kept


class Memoized(Plain):
    @cache  # noqa: B019
    def evaluated_weight(self):
        return self.layer.weight.detach().clone()


class FilledByEval(Plain):
    def train(self, mode=True):
        self.cached = None if mode else self.layer.weight.detach().clone()
        return super().train(mode)

    def evaluated_weight(self):
        return self.cached


class Merging(Plain):
    """Adds a trained offset to its frozen weight in eval mode."""

    def __init__(self):
        super().__init__()
        self.layer.weight.requires_grad_(False)
        self.offset = nn.Parameter(torch.zeros(3, 8))

    def train(self, mode=True):
        self.layer.weight.data += (self.training - mode) * self.offset.data
        return super().train(mode)

    def forward(self, x):
        return self.layer(x) + self.training * F.linear(x, self.offset)


class TinyViTAttention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention, self.layer = Attention(2, 2, 1, 1, (2, 2)), nn.Linear(8, 3)

    def forward(self, x):
        return self.layer(self.attention(x.view(-1, 4, 2)).flatten(1))


def draw_examples(shift=0):
    x = torch.randn(24, 8, dtype=torch.float64)
    return x, (x[:, :3].argmax(1) + shift) % 3


def run(kind, strategy, **options):
    torch.manual_seed(0)
    clients, own = ([draw_examples(shift) for shift in (0, 0, 1)] for _ in range(2))
    sets = {"test": draw_examples(), "validation": draw_examples(), "client_test": own}
    model = kind().double()
    return fedlocal.simulate(model, clients, strategy, 3, progress=False, **sets, **options), sets


@torch.no_grad()
def loss_of(model, examples):
    """Return the loss of a new model with these weights, which a stale cache cannot affect."""
    (x, y), new = examples, type(model)().double()
    new.load_state_dict(model.state_dict())
    new.eval()
    assert torch.equal(model(x), new(x))
    return pytest.approx(float(F.cross_entropy(new(x), y)), rel=1e-10)


@pytest.mark.parametrize("kind", [NeverCleared, InBuffer, Memoized, FilledByEval, TinyViTAttention])
def test_global_scores_are_those_of_the_returned_model(kind):
    result, sets = run(kind, fedavg(0.5, 3))
    for name in ("test", "validation"):
        assert result.history[-1][f"{name}_loss"] == loss_of(result.model, sets[name])
    for score, examples in zip(result.client_scores, sets["client_test"], strict=True):
        assert score["loss"] == loss_of(result.model, examples)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", [NeverCleared, FilledByEval, TinyViTAttention])
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (fedavg(0.5, 3), {"personal": ["layer.weight"]}),
        (ditto(0.5, 3), {}),
        (per_fedavg(0.5, 3), {}),
        (ifca(0.5, 3), {}),
    ],
    ids=["personal", "ditto", "per_fedavg", "ifca"],
)
def test_scores_of_clients_are_those_of_their_models(kind, strategy, options):
    result, sets = run(kind, strategy, **options)
    for client, examples in enumerate(sets["client_test"]):
        model = result.client_model(client)
        assert result.client_scores[client]["loss"] == loss_of(model, examples)


def test_a_client_model_does_not_inherit_the_cache_of_the_global_model():
    result, sets = run(TinyViTAttention, ditto(0.5, 3))
    loss_of(result.model, sets["test"])
    assert result.client_scores[2]["loss"] == loss_of(
        result.client_model(2), sets["client_test"][2]
    )


def test_the_check_of_accumulation_leaves_no_cache():
    class WithDropout(NeverCleared):
        def forward(self, x):
            return super().forward(F.dropout(x, 0.1, self.training))

    result, sets = run(WithDropout, fedavg(0.5, 3), accumulate=2)
    assert result.model.cached is None
    assert result.history[-1]["test_loss"] == loss_of(result.model, sets["test"])


def test_a_model_that_merges_into_frozen_weights_is_refused():
    with pytest.raises(ValueError, match=r"eval\(\) changes the frozen parameter layer\.weight"):
        run(Merging, fedavg(0.5, 3))


def test_a_model_without_a_cache_is_not_copied():
    result, _ = run(Plain, fedavg(0.5, 3))
    assert not result.sim.objective.caches_in_eval
