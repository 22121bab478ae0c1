"""Data-parallel AdamW against `torch.optim.AdamW` on the joined batch."""

from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal.objective.losses import CrossEntropy
from fedlocal.rounds.privacy import ExamplePrivacy
from fedlocal.slots.inner.lr_schedules import StepRate
from strategies.adamw import adamw
from tests.problems import distance

CLASSES, LENGTH, STEPS = 7, 4, 6
WEIGHTS = torch.linspace(0.5, 3.0, CLASSES, dtype=torch.float64)


class Tokens(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(CLASSES, 5), nn.LayerNorm(5), nn.Linear(5, CLASSES)
        )

    def forward(self, x):
        return self.layers(x).transpose(1, 2)


def problem(ignored=(0.0, 0.7, 0.3)):
    """A model, and clients of unequal sizes with these shares of ignored targets."""
    torch.manual_seed(0)
    clients = []
    for size, share in zip((3, 9, 5), ignored, strict=True):
        x, y = torch.randint(CLASSES, (2, size, LENGTH))
        clients.append((x, y.masked_fill(torch.rand(y.shape) < share, -100)))
    return Tokens().double(), clients


def ours(model, clients, strategy, loss=F.cross_entropy, **options):
    options = {"device": "cpu", "dtype": torch.float64} | options
    return fedlocal.simulate(model, clients, strategy, STEPS, None, loss, **options)


def joined(model, clients, rates, loss=F.cross_entropy, clip=None, vectors=None, **options):
    """Return the parameters after torch's steps, and the loss before each."""
    model, (x, y) = deepcopy(model), map(torch.cat, zip(*clients, strict=True))
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (1, 2)]
    groups[0] |= vectors or {}
    optimiser = torch.optim.AdamW(groups, **{"weight_decay": 0.1, "betas": (0.9, 0.95)} | options)
    losses = []
    for rate in rates:
        for group in optimiser.param_groups:
            group["lr"] = rate
        optimiser.zero_grad()
        value = loss(model(x), y)
        value.backward()
        if clip is not None:
            # torch adds 1e-6 to the norm.
            norm = torch.cat([p.grad.flatten() for p in model.parameters()]).norm()
            assert norm > clip
            nn.utils.clip_grad_norm_(model.parameters(), float(clip * (norm + 1e-6) / norm))
        optimiser.step()
        losses.append(value.item())
    return nn.utils.parameters_to_vector(model.parameters()).detach(), losses


@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("ignored", [(0, 0, 0), (0.0, 0.7, 0.3), (1.0, 0.5, 0.0)])
def test_is_adamw_on_the_joined_batch(runtime, ignored):
    model, clients = problem(ignored)
    result = ours(model, clients, adamw(0.05), runtime=runtime)
    x, losses = joined(model, clients, [0.05] * STEPS)
    assert distance(result.params, x) < 1e-12
    assert distance([row["local_loss"] for row in result.history], losses) < 1e-12


@pytest.mark.parametrize(
    "loss",
    [
        CrossEntropy(WEIGHTS.tolist(), ignore_index=-100),
        nn.CrossEntropyLoss(WEIGHTS),
        partial(F.cross_entropy, weight=WEIGHTS),
        lambda output, target: F.cross_entropy(output, target),
    ],
)
def test_targets_weigh_as_in_the_loss(loss):
    model, clients = problem()
    x, _ = joined(model, clients, [0.05] * STEPS, loss)
    assert distance(ours(model, clients, adamw(0.05), loss).params, x) < 1e-12


def test_every_hyperparameter_counts():
    model, clients = problem()
    options = {"weight_decay": 0.5, "betas": (0.7, 0.8), "eps": 1e-3}
    strategy = adamw(StepRate(0.05, {3: 0.2}), decayed="matrices", **options)
    rates = [0.05] * 3 + [0.01] * 3
    x, _ = joined(model, clients, rates, clip=0.05, vectors={"weight_decay": 0.0}, **options)
    assert distance(ours(model, clients, strategy, clip_norm=0.05).params, x) < 1e-12


def test_small_gradients_are_not_rounded_away():
    def tiny(output, target):
        return 1e-9 * F.cross_entropy(output, target)

    model, clients = problem()
    result = ours(model, clients, adamw(0.05, eps=1e-14), tiny, dtype=torch.float32)
    assert (
        distance(result.params, joined(model, clients, [0.05] * STEPS, tiny, eps=1e-14)[0]) < 1e-4
    )


def test_the_moments_are_on_the_server_alone():
    result = ours(*problem(), adamw())
    assert result.client_states.inner == ()
    assert int(result.server_state.mixing.taken) == STEPS


def test_personal_parameters_are_not_left_unclipped():
    with pytest.raises(ValueError, match="clip_norm=1 clips the mean gradient"):
        ours(*problem(), adamw(), clip_norm=1.0, personal=["layers.2"])


def test_the_numbers_of_targets_are_not_private():
    with pytest.raises(ValueError, match="reads the number of targets in a batch in addition to"):
        ours(*problem((0, 0, 0)), adamw(), privacy=ExamplePrivacy(clip=1.0, noise=1.0))


def test_unknown_parameters_of_the_decay_are_refused():
    with pytest.raises(ValueError, match="decayed must be all or matrices, got 'vectors'"):
        adamw(decayed="vectors")
