"""Muon, and AdamW with decay of matrices alone, against the optimisers of torch."""

from copy import deepcopy
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal.builders.components import build_configured_strategy
from fedlocal.slots import ParamSpec
from fedlocal.slots.inner import Muon
from strategies import diloco
from tests.support.problems.least_squares import distance
from tests.support.problems.tokens import STEPS, joined, ours, problem
from tests.support.strategies_in_conf import composed

LR = 0.02


def deep():
    """A model with an embedding, a tall and a wide matrix, and its clients."""
    model, clients = problem()
    embedding, norm, head = model.layers
    hidden = nn.Linear(5, 9), nn.Tanh(), nn.Linear(9, 5)
    model.layers = nn.Sequential(embedding, *hidden, norm, head).double()
    return model, clients


def by_torch(model, clients, layers, dtype=torch.float64, **options):
    """Return the parameters after torch's Muon on these layers, which iterates in `dtype`."""
    model, (x, y) = deepcopy(model), map(torch.cat, zip(*clients, strict=True))
    matrices = [model.layers[i].weight for i in layers]
    rest = [p for p in model.parameters() if all(p is not m for m in matrices)]
    muon = torch.optim.Muon(matrices, LR, 0.1, **{"adjust_lr_fn": "match_rms_adamw"} | options)
    adamw = torch.optim.AdamW(rest, LR, (0.9, 0.95), weight_decay=0.1)
    for _ in range(STEPS):
        model.zero_grad()
        F.cross_entropy(model(x), y).backward()
        adamw.step()
        with (
            patch.object(torch, "bfloat16", dtype),
            # torch 2.11 converts with this method.
            patch.object(torch.Tensor, "bfloat16", lambda grad: grad.to(dtype, copy=True)),
        ):
            muon.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def chosen(*overrides):
    return build_configured_strategy(composed("inner=muon", *overrides, f"strategy.lr={LR}"))


@pytest.mark.extended
@pytest.mark.parametrize("dtype, tolerance", [(torch.float64, 1e-11), (torch.bfloat16, 2e-2)])
def test_on_the_server_it_is_torchs_on_the_joined_batch(dtype, tolerance):
    model, clients = deep()
    result = ours(model, clients, chosen("strategy=adamw"))
    assert distance(result.params, by_torch(model, clients, (1, 3, 5), dtype)) < tolerance


@pytest.mark.extended
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
def test_on_clients_every_option_counts(runtime):
    model, clients = deep()
    options = "inner.momentum=0.8 inner.nesterov=false inner.adjust_lr=original"
    plain = "strategy=diloco H=3 strategy.outer_lr=1 strategy.outer_momentum=0"
    strategy = chosen(*options.split(), "inner.exclude=[layers.5]", *plain.split())
    strategy = replace(strategy, rounds=STEPS // 3)
    result = ours(model, [clients[1]] * 2, strategy, runtime=runtime)
    theirs = {"momentum": 0.8, "nesterov": False, "adjust_lr_fn": "original"}
    assert distance(result.params, by_torch(model, clients[1:2], (1, 3), **theirs)) < 1e-11


def test_diloco_may_decay_matrices_alone():
    model, clients = problem()
    result = ours(model, [clients[1]] * 2, diloco(LR, 1, 1.0, 0.0, decayed="matrices"))
    x, _ = joined(model, clients[1:2], [LR] * STEPS, vectors={"weight_decay": 0.0})
    assert distance(result.params, x) < 1e-12


def test_a_matrix_that_is_tied_to_an_embedding_is_one():
    model = nn.Sequential(nn.Linear(3, 4), nn.Embedding(4, 3), nn.Conv1d(2, 2, 3, bias=False))
    model[1].weight = model[0].weight
    assert Muon(LR).bind(ParamSpec.of(model)).chosen == (False, False, True)


def test_mistakes_are_refused():
    with pytest.raises(ValueError, match=r"inner= replaces AdamW, but .* strategies.fedavg is"):
        chosen("strategy=fedavg")
    with pytest.raises(ValueError, match="exclude has 'head', which matches no shared parameter"):
        Muon(LR, exclude=["head"]).bind(ParamSpec.of(deep()[0]))
    with pytest.raises(ValueError, match="exclude must be a list of patterns, got 'head'"):
        Muon(LR, exclude="head")
    with pytest.raises(ValueError, match="adjust_lr must be match_rms_adamw or original"):
        Muon(LR, adjust_lr="rms")
