"""Data-parallel AdamW against `torch.optim.AdamW` on the joined batch."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import CrossEntropy, ExamplePrivacy
from fedlocal.slots.inner import StepRate
from tests.support.equal_weights import adamw
from tests.support.problems.least_squares import distance
from tests.support.problems.tokens import (
    CLASSES,
    STEPS,
    joined,
    ours,
    problem,
)

WEIGHTS = torch.linspace(0.5, 3.0, CLASSES, dtype=torch.float64)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("ignored", [(0, 0, 0), (0.0, 0.7, 0.3), (1.0, 0.5, 0.0)])
def test_is_adamw_on_the_joined_batch(runtime, ignored):
    model, clients = problem(ignored)
    result = ours(model, clients, adamw(0.05), runtime=runtime)
    x, losses = joined(model, clients, [0.05] * STEPS)
    assert distance(result.params, x) < 1e-12
    assert distance([row["local_loss"] for row in result.history], losses) < 1e-12


@pytest.mark.extended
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
