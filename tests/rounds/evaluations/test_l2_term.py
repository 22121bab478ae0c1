"""The column train_objective against the loss and the parameters of the resulting models."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch
from torch.nn.functional import cross_entropy

import strategies
from fedlocal import Checkpointing, Evaluate, Extension, Goal, Method
from fedlocal.report.analysis.results import get_metric_direction
from fedlocal.rounds.evaluations.state_scores import check_needed_metrics_measurable, sum_squares
from fedlocal.slots.inner import LARS, SGD, Adam, AdamW
from tests.support.methods.problem import SIZES, draw_clients, read_column, run
from tests.support.problems.ragged import model_for, simulation
from tests.support.run_folders import left

pytestmark = pytest.mark.extended

COLUMN = "train_objective"
PLAIN = strategies.fedavg(0.1, 2)
DECAYED = SGD(0.1, "reset", 0.3)
BOTH_KINDS = pytest.mark.parametrize(
    ("method", "settings"), [(PLAIN, {"l2": 0.3}), (Method(period=2), {"inner": DECAYED})]
)


def expect_objective(models, is_trained=lambda name: True):
    values = [
        cross_entropy(model(x), y).item()
        + 0.15 * sum(p.square().sum().item() for n, p in model.named_parameters() if is_trained(n))
        for model, (x, y) in zip(models, draw_clients(), strict=True)
    ]
    return pytest.approx(np.average(values, weights=SIZES), rel=1e-12)


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        (PLAIN, {"l2": 0.3, "runtime": "loop"}),
        (strategies.vrl_sgd(0.1, 2, weight_decay=0.2), {"l2": 0.1}),
        (strategies.fedsam(0.1, 2, weight_decay=0.3), {}),
        (strategies.mime(0.1, 2, weight_decay=0.3), {}),
        (strategies.async_local_sgd(0.1, 2, weight_decay=0.3), {}),
        (replace(PLAIN, inner=LARS(0.1, "reset", weight_decay=0.3)), {}),
        (replace(PLAIN, inner=AdamW(0.1, "reset", weight_decay=0.5)), {"l2": 0.3}),
        (Method(period=2), {"inner": Adam(0.1, "reset", weight_decay=0.3)}),
    ],
)
def test_l2_and_coupled_decay_add_up(method, settings):
    result = run(method, **settings)
    assert result.summary()[COLUMN] == expect_objective([result.model] * 4)


def test_decoupled_decay_adds_no_column():
    inner = AdamW(0.1, "reset", weight_decay=0.5)
    assert COLUMN not in run(replace(PLAIN, inner=inner)).history[-1]
    assert COLUMN not in run(Method(period=2), inner=inner).history[-1]


@BOTH_KINDS
def test_frozen_parameters_do_not_count(method, settings):
    result = run(method, frozen=["0"], **settings)
    assert result.summary()[COLUMN] == expect_objective([result.model] * 4, lambda n: n[0] != "0")


class Alone(Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        (PLAIN, {"l2": 0.3, "personal": ["2"]}),
        (strategies.fedproto(0.1, 2), {"l2": 0.3}),
        (Alone(period=2), {"inner": DECAYED}),
    ],
)
def test_each_client_counts_with_its_own_parameters(method, settings):
    result = run(method, evaluate=Evaluate(clients=False), **settings)
    models = map(result.client_model, range(4))
    assert result.summary()[COLUMN] == expect_objective(models)


def test_the_base_layers_of_adapters_do_not_count():
    method = strategies.flora(0.1, 2, weight_decay=0.3)
    model = model_for(method).double()
    trained = {name for name, one in model.named_parameters() if one.requires_grad}
    result = run(method, model)
    assert result.summary()[COLUMN] == expect_objective([result.model] * 4, trained.__contains__)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_16_bits_neither_overflow_nor_round(dtype):
    assert sum_squares([torch.tensor([512, 1], dtype=dtype)]) == 512**2 + 1


@BOTH_KINDS
def test_lower_is_better(method, settings):
    values = read_column(run(method, **settings), COLUMN)
    best = Checkpointing(best=COLUMN)
    result = run(method, goal=Goal(COLUMN, values[1]), checkpoint=best, **settings)
    assert values[0] > values[1]
    assert len(result.history) == result.summary()["best_round"] == 2
    assert get_metric_direction(COLUMN) == -1


def test_a_goal_needs_an_l2_term():
    with pytest.raises(ValueError, match="has no L2 term; use train_loss"):
        run(PLAIN, goal=Goal(COLUMN, 1))


def test_a_goal_needs_the_training_examples():
    sim = replace(simulation(replace(PLAIN, inner=DECAYED)), train=None, goal=Goal(COLUMN, 1))
    with pytest.raises(ValueError, match="train_objective is empty in every row"):
        check_needed_metrics_measurable(sim, has_remote_clients=True)


class Reward(Extension):
    def columns(self, sim):
        return {COLUMN: True}

    def measure(self, sim, now, due):
        return {COLUMN: 7} if now.after.round_index == 2 else {}


def test_an_extension_keeps_its_column_and_direction():
    result = run(PLAIN, l2=0.3, extensions=[Reward()], goal=Goal(COLUMN, 6))
    assert read_column(result, COLUMN) == [None, 7]


class Logging(Method):
    logged_round = 1

    def train(self, client, message):
        if client.round == self.logged_round:
            client.log(train_objective=7)
        return super().train(client, message)


class LateLogging(Logging):
    logged_round = 2


def test_a_method_keeps_its_logged_column(caplog):
    assert read_column(run(Logging(period=2), inner=DECAYED), COLUMN) == [7, None, None]
    assert not caplog.text
    assert read_column(run(LateLogging(period=2), inner=DECAYED), COLUMN)[1:] == [7, None]
    assert "holds the method's logged values from round 2 on" in caplog.text


def test_stacked_jobs_have_their_own_terms_in_the_report(cli, here):
    sweep = "-m dataset=quadratic K=2 H=2 rounds=2 dtype=float64 strategy.weight_decay=0,0.1,0.3"
    outcome = cli(*sweep.split(), "hydra.sweep.dir=stack", "hydra/launcher=stacked")
    assert outcome.code == 0, outcome.err
    table = pd.read_csv(here / "stack/summary.csv")
    terms = table[COLUMN] - table["train_loss"]
    assert np.isnan(terms[0])
    for job, decay in ((1, 0.1), (2, 0.3)):
        (weight,) = left(here / f"stack/{job}")[2].values()
        assert terms[job] == pytest.approx(decay / 2 * float((weight**2).sum()))
