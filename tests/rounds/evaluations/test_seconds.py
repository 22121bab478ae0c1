"""What the time of a run went for, and how long it will take."""

import time
from types import SimpleNamespace

import pytest
import torch
from torch.nn.functional import cross_entropy

import fedlocal
from fedlocal import Evaluate
from fedlocal.report.show import format_time_spent
from fedlocal.rounds import asynchronous, metrics, single_round, stopwatch
from fedlocal.rounds.cohorts import population
from fedlocal.rounds.metrics import is_evaluation_due
from fedlocal.rounds.progress import Progress
from fedlocal.runs.callbacks.progress_checks import DurationEstimator
from fedlocal.utils.machine import device
from strategies import async_local_sgd, local_sgd
from tests.support.problems.ragged import ragged_clients, small_model

TEST = ragged_clients()[2]
PAUSE = 0.02


def simulate(strategy=None, **given):
    options = {"rounds": 3, "batch_size": 6, "test": TEST, "runtime": "loop"} | given
    return fedlocal.simulate(
        small_model(), ragged_clients(), strategy or local_sgd(0.1, 3), **options
    )


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [local_sgd(0.1, 3), async_local_sgd(0.1, 3)])
def test_seconds_are_those_of_what_takes_them(strategy, monkeypatch):
    """On a clock that stands still but for one second in each call of a metric or a loss."""
    now = [0.0]
    for module in (device, single_round, stopwatch, metrics, asynchronous):
        monkeypatch.setattr(module, "perf_counter", lambda: now[0])

    def metric(outputs, targets):
        now[0] += 1
        return 0.0

    def loss(outputs, targets):
        now[0] += torch.is_grad_enabled()
        return cross_entropy(outputs, targets)

    nothing = {"training": 0, "evaluation": 0, "other": 0}
    assert simulate(strategy).seconds == nothing
    assert simulate(strategy, metrics={"slow": metric}).seconds == nothing | {"evaluation": 3}
    result = simulate(strategy, loss=loss)
    wall = result.history[-1]["wall_seconds"]
    assert wall >= 3 * 3 and result.seconds == nothing | {"training": wall}
    assert result.summary()["training_seconds"] == wall


def slow_metric(outputs, targets):
    time.sleep(PAUSE)
    return 0.0


@pytest.mark.extended
def test_a_resumed_run_adds_up(tmp_path):
    slow = {"metrics": {"slow": slow_metric}, "resume": tmp_path / "run"}
    before = simulate(rounds=3, **slow).seconds
    after = simulate(rounds=5, **slow)
    assert after.seconds["evaluation"] >= before["evaluation"] + 2 * PAUSE
    assert after.seconds["training"] > before["training"]
    assert sum(after.seconds.values()) == pytest.approx(after.history[-1]["wall_seconds"])


def test_clients_are_evaluated_once_a_round(monkeypatch):
    rounds = []

    def counted(*given):
        rounds.append(given[4])
        return SCORE(*given)

    SCORE = population.score_clients
    monkeypatch.setattr(population, "score_clients", counted)
    result = simulate(client_test=ragged_clients(), evaluate=Evaluate(every=2))
    assert rounds == [2, 3] and len(result.client_scores) == len(ragged_clients())
    mean = sum(one["accuracy"] for one in result.client_scores) / len(result.client_scores)
    assert mean == pytest.approx(result.history[-1]["client_accuracy_mean"])


def test_a_run_of_an_earlier_version_has_no_parts():
    parts = {"training_seconds": 50.04, "evaluation_seconds": 9.0, "other_seconds": 0.96}
    shown = format_time_spent({"wall_seconds": 60.0, **parts})
    assert shown == "  60.0 s (training 50.0, evaluation 9.0, other 1.0)"
    assert format_time_spent({"wall_seconds": 60.0}) == ""


def told(capsys, rounds, every, first, each, evaluation, until=20) -> str:
    """What a run says in its first rounds, whose seconds are given."""
    schedule = Evaluate(every=every)
    callback, evaluated = DurationEstimator(schedule), 0

    def at(done):
        wall = first + each * (done - 1) + evaluated * evaluation if done else 0.0
        state = SimpleNamespace(
            round_index=done, wall_seconds=wall, evaluation_seconds=evaluated * evaluation
        )
        return SimpleNamespace(
            round=done,
            rounds=rounds,
            is_finished=done == rounds,
            compact_progress=Progress(state, [], []),
        )

    callback.on_start(at(0))
    for done in range(1, min(rounds, until) + 1):
        evaluated += done % every == 0 or done == rounds
        callback.on_round(at(done))
    return capsys.readouterr().err


def test_a_long_run_says_once_how_long_it_takes(capsys):
    # 30 s of preparations, 100 rounds of 6 s, 100 evaluations of 1 s.
    expected = "fedlocal: all 100 rounds take about 12 minutes\n"
    assert told(capsys, 100, 1, first=36, each=6, evaluation=1) == expected
    assert told(capsys, 100, 1, first=36, each=6, evaluation=1, until=2) == expected
    # Ten long evaluations, the first one after ten rounds.
    assert told(capsys, 100, 10, first=6, each=6, evaluation=60, until=9) == ""
    assert "about 20 minutes" in told(capsys, 100, 10, first=6, each=6, evaluation=60)


def test_a_run_of_many_rounds_does_not_wait_for_its_first_evaluation(capsys):
    words = {"first": 1, "each": 0.02, "evaluation": 1}
    assert told(capsys, 10**7, 10**5, until=3000, **words) == ""
    expected = "fedlocal: all 10000000 rounds take about 2.5 days\n"
    assert told(capsys, 10**7, 10**5, until=3100, **words) == expected


@pytest.mark.parametrize(("every", "rounds"), [(1, 7), (3, 30), (3, 31), (10, 109)])
def test_the_estimate_counts_every_evaluation_that_is_due(capsys, every, rounds):
    due = sum(is_evaluation_due(Evaluate(every=every), r + 1, rounds) for r in range(rounds))
    assert f"about {due} hours" in told(capsys, rounds, every, first=1, each=1, evaluation=3600)


def test_a_short_run_says_nothing(capsys):
    assert told(capsys, 100, 1, first=5, each=0.1, evaluation=0.01, until=100) == ""
    assert told(capsys, 2, 1, first=60, each=60, evaluation=1) == ""
