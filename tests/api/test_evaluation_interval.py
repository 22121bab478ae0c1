"""By default, evaluation does not outweigh training, and all methods are evaluated alike."""

from functools import partial
from math import ceil

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedlocal
import strategies
from fedlocal import Checkpointing, Evaluate, Goal
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.preparation import prepare_simulation

ROWS = 400


def make_pair(rows):
    return torch.arange(2.0 * rows).sin().reshape(rows, 2), torch.arange(rows) % 3


def split(rows, num_clients):
    return [*zip(*(one.tensor_split(num_clients) for one in make_pair(rows)), strict=True)]


def simulate(strategy=None, rounds=60, clients=None, **options):
    torch.manual_seed(0)
    options = {"batch_size": 2, "test": make_pair(100), "progress": False} | options
    strategy = strategy or strategies.fedavg(period=1)
    return fedlocal.simulate(
        nn.Linear(2, 3), clients or split(ROWS, 2), strategy, rounds, **options
    )


def list_evaluated(result):
    return [row["round"] for row in result.history if row["train_loss"] is not None]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(60))
def test_evaluations_cost_a_quarter_unless_a_run_would_have_fewer_than_20(seed):
    rng = np.random.default_rng(seed)

    def draw(least, most):
        return int(np.exp(rng.uniform(np.log(least), np.log(most))))

    rounds, period, rows, tests = draw(10, 3000), draw(1, 30), draw(50, 4000), draw(1, 2000)
    batch_size = draw(1, 64) * (seed % 5 > 0)
    sample = draw(10, 4000) * (seed % 3 > 0)
    epochs = draw(1, 5) if seed % 4 == 0 else None

    def choose(method, num_clients):
        problem = Problem(nn.Linear(2, 3), split(rows, num_clients), test=make_pair(tests))
        algorithm = Algorithm(method(period=period, epochs=epochs), rounds, batch_size)
        observation = Observation(Evaluate(train_examples=sample))
        return prepare_simulation(problem, algorithm, Environment(), observation).evaluate.every

    every = choose(strategies.fedavg, draw(1, 12))
    assert every == choose(fedlocal.Method, draw(1, 12)) == choose(strategies.ditto, 3)

    per_round = epochs * rows if epochs else period * min(8 * batch_size or rows, rows)
    quarter = 3 * rounds * per_round / 4
    evaluated = min(sample or rows, rows) + tests
    count = ceil(rounds / every)
    assert count >= min(20, rounds)
    assert count * evaluated <= quarter or count == 20 or ceil(rounds / (every + 1)) < 20
    assert every == 1 or ceil(rounds / (every - 1)) * evaluated > quarter


@pytest.mark.parametrize("method", [strategies.vrl_sgd, fedlocal.Method])
def test_skipped_evaluations_change_no_number(method):
    rare, each = (simulate(method(period=1), evaluate=Evaluate(every)) for every in (None, 1))
    assert list_evaluated(rare) == [*range(3, 61, 3)] and len(list_evaluated(each)) == 60
    assert torch.equal(rare.params, each.params)
    for row, other in zip(rare.history[2::3], each.history[2::3], strict=True):
        assert row | {"wall_seconds": 0} == other | {"wall_seconds": 0}


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        {"goal": Goal(target=1.0)},
        {"goal": Goal("train_loss", patience=99)},
        {"checkpoint": Checkpointing(best="train_loss")},
        {"checkpoint": Checkpointing(best="train_loss"), "strategy": fedlocal.Method(period=1)},
        {"strategy": strategies.adacomm(initial_period=2, loss="train_loss")},
    ],
)
def test_evaluations_that_decide_something_are_not_skipped(options):
    assert len(list_evaluated(simulate(**options))) == 60


@pytest.mark.extended
def test_a_run_that_ends_at_its_steps_has_20_evaluations():
    for method in (strategies.fedavg(period=2), strategies.adacomm(initial_period=2, block=99)):
        assert list_evaluated(simulate(method, 10**6, max_steps=120)) == [*range(3, 61, 3)]


@pytest.mark.extended
def test_the_batch_size_of_a_loader_counts():
    loaders = [DataLoader(TensorDataset(*pair), batch_size=50) for pair in split(ROWS, 2)]
    assert list_evaluated(simulate(clients=loaders)) == [*range(2, 61, 2)]


@pytest.mark.extended
def test_a_resumed_call_keeps_its_interval_unless_it_or_a_goal_states_one(tmp_path):
    resume = partial(simulate, resume=tmp_path)
    resume(rounds=60)
    assert list_evaluated(resume(rounds=90)) == [*range(3, 91, 3)]
    assert list_evaluated(resume(rounds=120))[-3:] == [114, 117, 120]
    assert list_evaluated(resume(rounds=130, evaluate=Evaluate(5)))[-2:] == [125, 130]
    assert list_evaluated(resume(rounds=133, goal=Goal(target=1.0)))[-3:] == [131, 132, 133]
