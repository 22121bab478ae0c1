"""A run with personal parts is judged by each client's accuracy on its own data."""

import numpy as np
import pytest
import torch

from fedlocal.builders.run import build
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.callbacks.progress_bar import format_round_metrics
from fedlocal.runs.results.run_result import build_run_result
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.mixing import Median

pytestmark = pytest.mark.extended

COMMON = "K=4 rounds=3 H=5 strategy=fedavg model.hidden=[8]"
HEAD = "model.personal=[3.*]"
CLIENTS = "evaluate.clients=true"


class Suited(Median):
    """A rule that is said to aim at a model for each client."""

    suits_clients = True


def simulation(overrides):
    return build(compose(f"{COMMON} {overrides}").cfg).simulation


@pytest.mark.parametrize(
    ("overrides", "clients", "metric"),
    [
        ("", False, "test_accuracy"),
        ("evaluate.clients=true", True, "test_accuracy"),
        (HEAD, False, "test_accuracy"),
        (f"{HEAD} {CLIENTS}", True, "client_accuracy_mean"),
        (f"model.buffers=personal {CLIENTS}", True, "client_accuracy_mean"),
        (f"{HEAD} {CLIENTS} goal.metric=test_loss", True, "test_loss"),
        (f"{HEAD} {CLIENTS} dataset=quadratic model=mlp", True, "client_accuracy_mean"),
        ("strategy=ditto", True, "client_accuracy_mean"),
        ("strategy=ditto evaluate.clients=false", False, "test_accuracy"),
        ("strategy=ditto goal.metric=test_loss", True, "test_loss"),
        ("strategy=scaffold companion=ditto companion.pull=0.5", True, "client_accuracy_mean"),
        ("strategy=local_only", True, "client_accuracy_mean"),
        ("strategy=local_only evaluate.clients=false", False, "test_accuracy"),
        ("companion=none", False, "test_accuracy"),
        # A rule that is chosen beside the method counts like its own.
        (
            f"mixing=own mixing._target_={__name__}.Suited +mixing.weights=examples",
            True,
            "client_accuracy_mean",
        ),
    ],
)
def test_what_is_measured_by_default(overrides, clients, metric):
    sim = simulation(overrides)
    assert (sim.client_test is not None, sim.goal.metric) == (clients, metric)


def test_the_clients_have_the_accuracy_of_their_own_models():
    sim = simulation(f"{HEAD} {CLIENTS} goal.patience=9 evaluate.every=1")
    progress = run_to_completion(sim, initial_progress(sim))
    result, row = build_run_result(sim, progress), progress.history[-1]
    x, y, held = sim.client_test
    own, shared = [], []
    with torch.no_grad():
        for k, rows in enumerate(held):
            model = result.client_model(k)
            own.append(float((model(x[rows]).argmax(1) == y[rows]).double().mean()))
            right = model(sim.test.x).argmax(1) == sim.test.y
            shared.append(float(right.double().mean()))
    assert row["client_accuracy_mean"] == pytest.approx(np.mean(own), abs=1e-12)
    assert row["test_accuracy"] == pytest.approx(np.mean(shared), abs=1e-12)
    assert np.mean(own) > np.mean(shared) + 0.1
    assert f"client acc {row['client_accuracy_mean']:.4g}" in format_round_metrics(row)
    accuracies = [each["client_accuracy_mean"] for each in progress.history]
    best = result.summary()
    assert best["best_client_accuracy_mean"] == max(accuracies)
    assert best["best_round"] == 1 + int(np.argmax(accuracies))


def test_a_goal_without_values_is_refused():
    with pytest.raises(ConfigError, match="client_accuracy_mean is not defined for this dataset"):
        simulation(f"{HEAD} {CLIENTS} dataset=quadratic model=mlp goal.target=0.5")


@pytest.mark.parametrize("method", ["local_only", "ifca"])
@pytest.mark.parametrize(
    ("goal", "rounds"),
    [
        ("goal.target=0.01", 1),
        ("goal.metric=client_loss_mean goal.patience=1 goal.min_change=9", 2),
        ("goal.metric=local_steps goal.target=10", 2),
        ("goal.metric=test_accuracy goal.target=0.01 evaluate.clients=false", 1),
        ("goal.metric=test_accuracy goal.target=0.01", 3),
        ("goal.metric=train_loss goal.target=9", 3),
        ("goal.patience=1 goal.min_change=9 dataset.validation_fraction=0.1", 3),
    ],
)
def test_a_run_without_a_global_model_stops_only_on_reported_scores(caplog, method, goal, rounds):
    sim = simulation(f"strategy={method} evaluate.every=1 {goal}")
    assert len(run_to_completion(sim, initial_progress(sim)).history) == rounds
    assert ("has no global model" in caplog.text) == (rounds == 3)
    assert rounds < 3 or sim.keep_best is None


def test_a_personalized_rule_with_one_model_stops_on_its_scores():
    rule = f"mixing=own mixing._target_={__name__}.Suited +mixing.weights=examples"
    assert simulation(f"{rule} goal.metric=test_loss goal.target=9").goal.ends_run
