"""Callbacks, the best round, and what a run from Python can do besides."""

import json
import os
import signal
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal import Checkpointing, Evaluate, Goal
from fedlocal.objective import losses
from fedlocal.report.command import main
from fedlocal.runs.callbacks import check_callbacks
from strategies import async_local_sgd, fedavg, local_sgd, vrl_sgd
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

TEST = ragged_clients()[2]


def simulate(strategy=None, rounds=6, test=TEST, **given):
    return fedlocal.simulate(
        small_model(), ragged_clients(), strategy or vrl_sgd(0.3, 3), rounds, 6, test=test, **given
    )


class Diary(fedlocal.Callback):
    def __init__(self, every: int = 1) -> None:
        self.every, self.lines, self.runs = every, [], []

    def on_start(self, run):
        self.lines.append(("start", run.round, run.rounds, run.row))

    def on_round(self, run):
        self.lines.append(("round", run.round))
        self.runs.append(run)

    def on_evaluate(self, run):
        self.lines.append(("evaluate", run.round, run.row["test_loss"] is not None))

    def on_end(self, run):
        self.lines.append(("end", run.round, run.is_finished))


def test_each_is_called_when_it_is_due():
    diary, sparse = Diary(), Diary(every=4)
    simulate(callbacks=[diary, sparse], evaluate=Evaluate(every=4))
    assert diary.lines == [
        ("start", 0, 6, {}), ("round", 1), ("round", 2), ("round", 3), ("evaluate", 4, True),
        ("round", 4), ("round", 5), ("evaluate", 6, True), ("round", 6), ("end", 6, True),
    ]  # fmt: skip
    assert [line for line in sparse.lines if line[0] == "round"] == [("round", 4), ("round", 6)]


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [vrl_sgd(0.3, 3), async_local_sgd(0.3, 3)])
def test_a_callback_sees_the_models_and_cannot_change_the_run(strategy):
    class Vandal:
        def on_round(self, run):
            run.row.clear()
            run.history.clear()
            with torch.no_grad():
                for p in [*run.model.parameters(), *run.client_model(1).parameters()]:
                    p.zero_()

    diary = Diary()
    result = simulate(strategy, callbacks=[Vandal(), diary])
    alone = simulate(strategy)
    assert torch.equal(result.params, alone.params)
    for run, row in zip(diary.runs, alone.history, strict=True):
        # Also after the end: what it has seen is that of its round.
        assert run.row["test_loss"] == row["test_loss"] == run.history[-1]["test_loss"]
        with torch.no_grad():
            loss = float(losses.cross_entropy(run.model(TEST[0]), TEST[1]))
        assert loss == pytest.approx(row["test_loss"], rel=1e-5)
    assert torch.equal(diary.runs[-1].result.client_params, alone.client_params)


def test_all_hear_of_the_end_although_one_fails():
    class Failing:
        def on_round(self, run):
            raise RuntimeError("enough")

    diary = Diary()
    with pytest.raises(RuntimeError, match="enough"):
        simulate(callbacks=[Failing(), diary])
    assert diary.lines[-1] == ("end", 1, False)


@pytest.mark.parametrize(
    "given, reason",
    [
        ([Diary], r"callbacks: Diary is a class; make an object: Diary\(\)"),
        ([print], "callbacks: builtin_function_or_method has none of the methods on_start, on_ro"),
        ([Diary(every=0)], "callbacks: Diary.every must be a whole number >= 1, got 0"),
    ],
)
def test_what_is_no_callback_is_refused(given, reason):
    with pytest.raises(ValueError, match=reason):
        simulate(callbacks=given)


@pytest.mark.extended
def test_the_best_round_is_kept():
    # Labels that nobody can predict, so that the model overfits.
    test = (TEST[0], (TEST[1] + 1) % 3)
    result = simulate(local_sgd(0.05, 3), 12, test, checkpoint=Checkpointing(best="test_loss"))
    values = [row["test_loss"] for row in result.history]
    best = int(np.argmin(values))
    assert best < 11
    assert len(result.best.history) == best + 1 and result.best.best is None
    assert torch.equal(result.best.params, simulate(local_sgd(0.05, 3), best + 1).params)
    assert not torch.equal(result.best.params, result.last.params)


@pytest.mark.extended
def test_early_stopping_keeps_the_best_round():
    result = simulate(goal=Goal("test_loss", patience=2), rounds=50)
    values = [row["test_loss"] for row in result.history]
    assert len(result.best.history) == 1 + int(np.argmin(values)) == len(values) - 2


def test_a_function_needs_a_mode_to_be_a_goal():
    metrics = {"worst": lambda outputs, targets: outputs.max()}
    with pytest.raises(ValueError, match=r"goal\.metric=test_worst: .* give goal\.mode=max or"):
        simulate(metrics=metrics, goal=Goal("test_worst", patience=2))
    result = simulate(metrics=metrics, goal=Goal("test_worst", 0.0, mode="max"))
    assert len(result.history) == 1
    with pytest.raises(
        ValueError, match=r"best=test_wrst is not a column .* \(did you mean test_wor"
    ):
        simulate(metrics=metrics, checkpoint=Checkpointing(best="test_wrst"))


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [vrl_sgd(0.3, 3), async_local_sgd(0.3, 3)])
def test_an_interrupted_run_returns_what_there_is_and_goes_on(strategy, tmp_path, capsys):
    class Impatient:
        def on_round(self, run):
            if run.round == 3:
                os.kill(os.getpid(), signal.SIGINT)

    observed = {"checkpoint": Checkpointing(best="test_loss"), "client_test": ragged_clients()}
    keep = observed | {"resume": tmp_path / "run"}
    first = simulate(strategy, callbacks=Impatient(), **keep)
    assert len(first.history) == 3 and not first.is_finished and "interrupted" in repr(first)
    assert "interrupted after round 3 of 6; returning the result so far" in capsys.readouterr().err
    second, whole = simulate(strategy, **keep), simulate(strategy, **observed)
    assert second.is_finished and torch.equal(second.params, whole.params)
    assert torch.equal(second.best.params, whole.best.params)
    for row, other in zip(second.history, whole.history, strict=True):
        assert row | {"wall_seconds": 0} == other | {"wall_seconds": 0}
    with pytest.raises(ValueError, match=r"another run: .*strategy\.\w+: part of \w+_sgd -> "):
        simulate(fedavg(0.3, 3), resume=tmp_path / "run")


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_saved_results_are_runs_of_the_report(tmp_path, monkeypatch):
    for name, strategy in {"local_sgd": local_sgd(0.1, 3), "vrl_sgd": vrl_sgd(0.1, 3)}.items():
        result = simulate(
            strategy,
            checkpoint=Checkpointing(best="test_loss"),
            client_test=ragged_clients(),
        )
        result.save(tmp_path / name, strategy=name, H=3)
    saved = load_file(tmp_path / "vrl_sgd/model.safetensors")
    assert torch.equal(saved["0.weight"], result.model[0].weight)
    saved = load_file(tmp_path / "vrl_sgd/model.best.safetensors")
    assert torch.equal(saved["0.weight"], result.best.model[0].weight)
    clients = pd.read_csv(tmp_path / "vrl_sgd/clients.csv")
    assert clients["accuracy"].tolist() == [one["accuracy"] for one in result.client_scores]
    summary = json.loads((tmp_path / "vrl_sgd/summary.json").read_text())
    best = result.best.history[-1]
    assert summary["best_round"] == best["round"] and summary["name"]
    assert summary["best_test_accuracy"] == best["test_accuracy"]
    monkeypatch.setattr(sys, "argv", ["fedlocal-report", str(tmp_path)])
    main()
    table = pd.read_csv(tmp_path / "groups.csv")
    assert table["strategy"].tolist() == ["local_sgd", "vrl_sgd"]


@pytest.mark.extended
def test_a_saved_result_replaces_its_own_kind_only(tmp_path):
    first = simulate(checkpoint=Checkpointing(best="test_loss"), client_test=ragged_clients())
    first.save(tmp_path)
    assert {"clients.csv", "model.best.safetensors"} <= {p.name for p in tmp_path.iterdir()}
    simulate(goal=Goal("test_accuracy", 0.1)).save(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {
        "SHA256SUMS", "ledger.npz", "metrics.csv", "model.safetensors", "record.json",
        "summary.json",
    }  # fmt: skip
    assert json.loads((tmp_path / "summary.json").read_text())["rounds_to_target"] == 1
    (tmp_path / "origin.json").write_text("{}")
    for use in (first.save, lambda folder: simulate(resume=folder)):
        with pytest.raises(ValueError, match="holds a run of the command fedlocal; give another"):
            use(tmp_path)


@pytest.mark.extended
def test_a_finished_run_is_not_shortened(tmp_path):
    simulate(resume=tmp_path / "run")
    assert len(simulate(resume=tmp_path / "run").history) == 6
    with pytest.raises(ValueError, match="holds 6 rounds of this run, more than rounds=3"):
        simulate(rounds=3, resume=tmp_path / "run")


def test_an_unknown_mode_is_refused():
    with pytest.raises(ValueError, match=r"checkpoint\.mode must be auto, max or min, got"):
        Checkpointing(best="test_accuracy", mode="maximum")


def test_the_history_as_a_frame():
    frame = simulate(evaluate=Evaluate(every=3)).to_pandas()
    assert frame.index.tolist() == [*range(1, 7)]
    assert frame["test_loss"].isna().tolist() == [True, True, False] * 2


@pytest.mark.parametrize(
    ("methods", "hooks"),
    [
        (["on_rond"], ["on_round"]),
        (["on_start", "on_round_end"], ["on_round"]),
        (["on_evaluation"], ["on_evaluate"]),
        (["on_round", "on_round_end"], []),
        (["on_end", "on_device"], []),
    ],
)
def test_a_misspelled_hook_gets_a_warning(methods, hooks, caplog):
    check_callbacks(type("Mine", (fedlocal.Callback,), dict.fromkeys(methods, print))())
    assert caplog.messages == [
        f"callbacks: fedlocal does not call Mine.{methods[-1]}; did you mean {hook}?"
        for hook in hooks
    ]
