"""A `ModelMetric` scores the held-out sets of every method, and leaves the training as it is."""

import json
import random
from copy import deepcopy
from math import isnan, nan

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
import strategies
from fedlocal import ModelMetric
from fedlocal.objective.network import frozen
from fedlocal.rounds.evaluations import model_outputs
from fedlocal.rounds.evaluations.columns import find_metric_direction, infer_higher_is_better
from tests.support.model_metrics import count_hits

pytestmark = pytest.mark.extended

KINDS = pytest.mark.parametrize("kind", [strategies.fedavg, fedlocal.Method])
INPUTS = torch.randn(70, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
SETS = [(x, x[:, :3].argmax(1)) for x in INPUTS.split([16, 16, 11, 10, 9, 8])]


class Personal(fedlocal.Method):
    keeps_models = True


class OwnEvaluation(fedlocal.Method):
    def evaluate(self, model, batches):
        model[-1].weight.zero_()
        return {"loss": 0}


def run(kind, metrics, rounds=2, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.2), nn.Linear(6, 3))
    model[0].requires_grad_(False)
    sets = deepcopy(SETS)
    options |= {"test": sets[2], "validation": sets[3], "client_test": sets[4:], "runtime": "loop"}
    method = kind(lr=0.2, period=2)
    return fedlocal.simulate(
        model.double(), sets[:2], method, rounds, 8, metrics=metrics, **options
    )


def compute_loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


@ModelMetric
def compute_nll(model, batches):
    assert not model.training and not torch.is_grad_enabled()
    total = sum(compute_loss(model, batch) * len(batch[1]) for batch in batches)
    return total / sum(len(y) for _, y in batches)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", [strategies.vrl_sgd, fedlocal.Method, OwnEvaluation])
@pytest.mark.parametrize("forward", [None, compute_loss])
def test_scores_are_those_of_the_trained_model(kind, forward):
    options = {"forward": forward, "evaluate": fedlocal.Evaluate(every=2, batch_size=4)}
    result = run(kind, {"nll": compute_nll, "hits": count_hits}, 4, **options)
    row = result.history[-1]
    found = [row["test_nll"], row["validation_nll"], *(one["nll"] for one in result.client_scores)]
    assert found == pytest.approx([compute_loss(result.model, one).item() for one in SETS[2:]])
    assert [one["test_hits_rows"] for one in result.history] == [None, 11, None, 11]
    assert row["client_hits_rows_mean"] == 8.5
    assert not {"test_hits", "train_nll", "client_nll_pooled"} & {*row}


@pytest.mark.parametrize("kind", [strategies.fedavg, strategies.ditto, Personal])
def test_personal_and_tuned_models_are_scored(kind):
    tuned = {"evaluate": fedlocal.Evaluate(fine_tune_steps=1), "buffers": "personal"}
    options = tuned if kind is strategies.fedavg else {}
    row = run(kind, {"nll": compute_nll}, **options).history[-1]
    for column in row:
        if "loss" in column and "train" not in column and column != "local_loss":
            assert row[column.replace("loss", "nll")] == pytest.approx(row[column])


@KINDS
def test_it_gets_the_evaluation_batches_of_held_out_sets_only(kind, monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 6 * 3)
    seen = []
    metric = ModelMetric(lambda model, batches: seen.append([len(y) for _, y in batches]) or 0)
    run(kind, {"sizes": metric}, 1)
    assert sorted(seen) == [[6, 2], [6, 3], [6, 4], [6, 5]]


@ModelMetric
def damage(model, batches):
    for x, y in batches:
        model.train()(x.add_(1))
        y.zero_()
    for parameter in model.parameters():
        parameter.data.add_(1)
    model.float().requires_grad_(False)
    model[2].p = 0.9
    model.register_forward_hook(lambda layer, inputs, output: 0 * output)
    return random.random() + np.random.rand() + torch.rand(())


@pytest.mark.parametrize("kind", [strategies.fedavg, fedlocal.Method, Personal])
def test_it_changes_neither_the_training_nor_other_scores(kind):
    plain = run(kind, {"nll": compute_nll})
    result = run(kind, {"first": damage, "nll": compute_nll, "last": damage})
    for one, other in [
        (plain.model, result.model),
        (plain.client_model(1), result.client_model(1)),
    ]:
        assert one(INPUTS).equal(other(INPUTS))
    del plain.history[-1]["wall_seconds"]
    assert plain.history[-1].items() <= result.history[-1].items()
    assert result.history[0]["test_first"] == result.history[1]["test_last"] > 0


def test_a_write_to_frozen_weights_without_a_copy_stops_the_run(monkeypatch):
    monkeypatch.setattr(frozen, "has_memory_to_copy", lambda parameters: False)
    with pytest.raises(ValueError, match="ModelMetric has changed the frozen parameter"):
        run(strategies.fedavg, {"damage": damage})


@KINDS
@pytest.mark.parametrize("column", ["test_hits_exact_match", "client_hits_exact_match_mean"])
def test_a_key_is_a_goal(kind, column):
    options = {"goal": fedlocal.Goal(column, 0.01), "evaluate": fedlocal.Evaluate(every=2)}
    assert len(run(kind, {"hits": count_hits}, 6, **options).history) == 2


@KINDS
def test_a_goal_on_a_missing_key_names_the_columns(kind):
    with pytest.raises(ValueError, match=r"test_hits_bleu has no value.*test_hits_rows"):
        run(kind, {"hits": count_hits}, goal=fedlocal.Goal("test_hits_bleu", 1))


@KINDS
def test_a_declared_direction_selects_the_best_round_across_a_resume(kind, tmp_path):
    metrics = {"odd": ModelMetric(compute_nll, higher_is_better=True), "hits": count_hits}
    checkpoint = fedlocal.Checkpointing(best="validation_odd")
    run(kind, metrics, 2, checkpoint=checkpoint, resume=tmp_path / "run")
    result = run(kind, metrics, 4, checkpoint=checkpoint, resume=tmp_path / "run")
    values = [row["validation_odd"] for row in run(kind, metrics, 4).history]
    assert [row["validation_odd"] for row in result.history] == values
    result.save(tmp_path / "saved")
    summary = json.loads((tmp_path / "saved/summary.json").read_text())
    assert summary["best_validation_odd"] == max(values)
    assert summary["higher_is_better"]["test_odd"] is True


@KINDS
@pytest.mark.parametrize(
    ("value", "reason"),
    [("text", "one number"), ({"a": [1, 2]}, "key 'a'"), ({"a b": 1, "a_b": 2}, "another key")],
)
def test_a_bad_result_warns_once_or_stops_a_strict_run(kind, value, reason, caplog):
    metrics = {"bad": ModelMetric(lambda model, batches: value)}
    assert run(kind, metrics).history[-1]["test_bad"] is None
    assert caplog.text.count(reason) == 1
    with pytest.raises(ValueError, match=reason):
        run(kind, metrics, evaluate=fedlocal.Evaluate(strict=True))


@KINDS
def test_clients_may_have_different_keys(kind, tmp_path):
    metric = ModelMetric(lambda model, batches: {len(y): 1 for _, y in batches} | {"none": nan})
    result = run(kind, {"size": metric})
    result.save(tmp_path)
    assert pd.read_csv(tmp_path / "clients.csv")["size_8"].isna().tolist() == [True, False]
    assert result.history[-1]["client_size_8_n"] == 1
    assert result.history[-1]["test_size_none"] is None


def test_a_diverged_model_has_no_score():
    class Diverging(fedlocal.Method):
        def aggregate(self, server, replies):
            super().aggregate(server, replies)
            if server.round == 2:
                server.model[-1].bias.data.fill_(nan)

    result = run(Diverging, {"hits": count_hits}, guard=fedlocal.Guard("off"))
    assert isnan(result.history[-1]["test_hits_exact_match"])


def test_mistakes_name_the_right_form():
    with pytest.raises(ValueError, match=r"f\(model, batches\)"):
        ModelMetric("wer")
    with pytest.raises(ValueError, match=r"function \(model, batches\)"):
        run(strategies.fedavg, {"wer": ModelMetric(lambda model: 0)})
    with pytest.raises(ValueError, match="ModelMetric"):
        run(strategies.fedavg, {"nll": compute_nll.function}, forward=compute_loss)


def test_usual_names_have_a_direction():
    larger = "rouge rouge1 rougeL rougeLsum rouge2_fmeasure bleu bleu_4 mAP map_50 ndcg_at_10"
    for name in (*larger.split(), "exact_match"):
        assert infer_higher_is_better(f"test_{name}") and infer_higher_is_better(
            f"client_{name}_mean"
        ), name
    for name in ("feature_map_norm", "bleu_drop", "neg_bleu", "mape", "heatmap"):
        assert infer_higher_is_better(name) is None, name
    assert infer_higher_is_better("map_latency") is False
    assert find_metric_direction("test_f1_wer", {"f1": count_hits}) is False


def test_a_sweep_names_it_and_tabulates_its_keys(cli, tmp_path):
    target = "+metrics.hits._target_=tests.support.model_metrics.count_hits +metrics.hits.scale=100"
    settings = f"-m strategy=fedavg,fedlocal.Method K=2 H=2 rounds=3 evaluate.every=2 {target}"
    assert cli(*settings.split(), "runtime=loop", f"hydra.sweep.dir={tmp_path}/sweep").code == 0
    for file in ("summary.csv", "0/metrics.csv", "1/metrics.csv"):
        table = pd.read_csv(tmp_path / "sweep" / file)
        np.testing.assert_allclose(table.test_hits_exact_match, 100 * table.test_accuracy, 1e-5)
