"""Several optimizers equal a rule that is written by hand, and resume."""

from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, AdamW, Muon, SparseAdam

from fedlocal import synchronize
from tests.support.equal_weights import diloco, local_adam, local_sgd, vrl_sgd
from tests.support.user_loop import (
    PERIOD,
    STEPS,
    Average,
    OuterNesterov,
    Script,
    assert_equal,
    build_network,
    flatten,
    launch,
    run_by_hand,
    single_rank,
)


class Optimizers(list):
    """A list that the script and the rules can use like one optimizer."""

    def zero_grad(self):
        for optimizer in self:
            optimizer.zero_grad()

    def step(self):
        for optimizer in self:
            optimizer.step()

    @property
    def param_groups(self):
        return self[0].param_groups


class SparseInput(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = build_network()
        self.table = nn.Embedding(2, 6, sparse=True, dtype=torch.float64)

    def forward(self, x):
        return self.network(x + self.table((x[:, 0] > 0).long()))


def build_muon_and_adamw(model):
    matrices, vectors = ([p for p in model.parameters() if p.ndim == n] for n in (2, 1))
    return Optimizers([Muon(matrices, 0.02), AdamW(vectors, 0.01)])


def build_sparse_and_dense_adam(model):
    sparse = SparseAdam(model.table.parameters(), 0.02)
    return Optimizers([sparse, Adam(model.network.parameters(), 0.01)])


CASES = [
    (Script(build_optimizer=build_muon_and_adamw), diloco(period=PERIOD), OuterNesterov),
    (Script(SparseInput, build_sparse_and_dense_adam), local_sgd(period=PERIOD), Average),
]


def train_with_resume():
    models = []
    for script, strategy, _ in CASES:
        state = None
        for steps in range(4), range(4, STEPS):
            model, optimizers, _ = script.start()
            sync = synchronize(model, optimizers, strategy)
            if state is not None:
                sync.load_state_dict(state)
            script.train(sync, model, optimizers, None, steps)
            state = deepcopy(sync.state_dict())
            sync.finish()
        models.append(flatten(model))
    return models


@pytest.mark.extended
def test_several_optimizers_equal_the_rule_after_a_resume(tmp_path):
    models, _ = launch(2, tmp_path, train_with_resume)
    for model, (script, _, rule) in zip(models, CASES, strict=True):
        assert_equal(model, run_by_hand(script, rule))


@pytest.mark.parametrize(
    ("strategy", "kind", "words"),
    [
        (vrl_sgd(), SGD, "DriftCorrection.* one SGD with one learning rate"),
        (local_adam(), Adam, "buffers='average' needs one optimizer.* parameter groups"),
    ],
)
def test_a_strategy_that_needs_one_optimizer_names_a_remedy(strategy, kind, words):
    model, build = build_network(), partial(kind, lr=0.1)
    layers = model[0], model[2]
    with single_rank():
        with pytest.raises(ValueError, match=words):
            synchronize(model, [build(layer.parameters()) for layer in layers], strategy)
        groups = [{"params": layer.parameters()} for layer in layers]
        synchronize(model, build(groups), strategy).finish()
