"""What holds for every method in which clients have models of their own beside the shared one."""

from dataclasses import dataclass, replace
from typing import ClassVar

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal.slots import Companion
from strategies import local_sgd
from tests.support.problems.least_squares import RUNTIMES, distance, leaves, mean_output
from tests.support.slots.companions import (
    run,
)
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

METHODS = [name for name in NAMES if strategy_of(name).companion is not None]


@pytest.mark.parametrize("name", METHODS)
def test_weight_decay_is_an_l2_term_of_the_own_models_too(name):
    decayed, penalised = run(name, "strategy.weight_decay=0.1"), run(name, l2=0.1)
    pairs = zip(*(leaves(one.client_states.companion) for one in (decayed, penalised)), strict=True)
    assert all(distance(a, b) < 1e-12 for a, b in pairs)
    ours, theirs = (one.history[-1]["client_loss_mean"] for one in (decayed, penalised))
    assert ours == pytest.approx(theirs, rel=1e-12)


@pytest.mark.parametrize("name", METHODS)
def test_own_models_fit_their_clients_better(name):
    row = run(name).history[-1]
    assert row["client_loss_mean"] < row["global_client_loss_mean"]


@pytest.mark.parametrize(
    "name", [("ditto", "strategy.pull=0"), ("apfl", "strategy.alpha=1")], ids=lambda name: name[0]
)
def test_own_models_that_are_left_alone_are_those_of_clients_that_train_alone(name):
    momentum = "strategy.momentum=0.9", "strategy.nesterov=true", "strategy.weight_decay=0.1"
    own = run(*name, *momentum).history[-1]["client_loss_mean"]
    alone = strategy_of("local_only", *momentum)
    alone = replace(alone, inner=replace(alone.inner, buffers="reset"))
    assert own == pytest.approx(run(alone).history[-1]["client_loss_mean"], rel=1e-12)


@dataclass(frozen=True)
class BothBatches(Companion):
    """Count an example of the first mini-batch once, and one of the second a hundred times."""

    second_batch: ClassVar[bool] = True

    def shared_gradient(self, grad, x, state, view):
        return grad + 100 * view.second_gradient(x)


@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("batch_size", [4, 0])
def test_the_two_mini_batches_of_a_step_have_no_common_example(batch_size, runtime):
    """Each example has a weight of its own in the model, which moves by its share of the step."""
    sizes = [2, 3, 5, 8, 12, 1]
    rows = torch.eye(sum(sizes), dtype=torch.float64).split(sizes)
    model = nn.Linear(sum(sizes), 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    for seed in range(3):
        result = fedlocal.simulate(
            model,
            [(x, torch.zeros(len(x), 1)) for x in rows],
            replace(local_sgd(1.0, 1, weights="uniform"), companion=BothBatches()),
            rounds=1,
            batch_size=batch_size,
            loss=mean_output,
            seed=seed,
            runtime=runtime,
            device="cpu",
            evaluate=fedlocal.Evaluate(clients=False),
        )
        for size, moved in zip(sizes, result.params.split(sizes), strict=True):
            half = min(batch_size or size, size // 2) or 1
            shares = sorted((-len(sizes) * half * moved).round(decimals=9).tolist())
            left_out = [0.0] * (size - 2 * half)
            assert shares == ([101.0] if size == 1 else left_out + [1.0] * half + [100.0] * half)
