"""Runs with personal parameters beside others, and where a comparison is written."""

import json
import subprocess
from dataclasses import replace

import pandas as pd
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import read_runs
from fedlocal.report.analysis.metrics import choose_accuracy_metric, drop_incomparable_metrics
from fedlocal.report.command import main as report
from fedlocal.report.figures.plots import draw_paper_figure
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.groups import group_runs
from fedlocal.utils.files.checksums import write_checksums
from fedlocal.utils.files.reading import read_json
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder
from tests.support.report.tables import read_numbers

HEAD = {"model": {"personal": ["head"]}}


def clients(*accuracies):
    return {"client_accuracy_mean": accuracies, "client_accuracy_std": accuracies}


def test_personal_models_are_compared_on_the_clients_own_data(tmp_path):
    run_folder(tmp_path / "0", "H=1", accuracies=(0.5, 0.88), columns=clients(0.5, 0.86))
    run_folder(
        tmp_path / "1", "H=2", accuracies=(0.2, 0.29), columns=clients(0.6, 0.91), config=HEAD
    )
    found = build_report(read_runs([tmp_path]), ReportOptions())
    assert read_numbers(found, "summary")["test_accuracy"].tolist() == [0.88, None]
    assert read_numbers(found, "summary")["client_accuracy_mean"].tolist() == [0.86, 0.91]
    assert read_numbers(found, "summary")["train_loss"].notna().all()
    assert found.metric == choose_accuracy_metric(found.groups) == "client_accuracy_mean"
    # What half of the groups reach.
    assert found.target.value == 0.91 and [*map(found.target.count_hits, found.groups)] == [0, 1]
    (note,) = found.notes
    assert note.startswith("test_* and validation_* of runs with personal parameters are left out")


def test_a_shared_model_beside_the_clients_own_stays_in_the_table(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.5, 0.88), columns=clients(0.5, 0.86))
    run_folder(tmp_path / "1", "H=2", accuracies=(0.2, 0.89), columns=clients(0.6, 0.91))
    summary = read_json(tmp_path / "1/summary.json") | {"companion": "Ditto"}
    (tmp_path / "1/summary.json").write_text(json.dumps(summary))
    (tmp_path / "1/personal.safetensors").touch()
    write_checksums(tmp_path / "1", {})
    found = build_report(read_runs([tmp_path]), ReportOptions())
    assert (
        read_numbers(found, "summary")["test_accuracy"].tolist() == [0.88, 0.89]
        and found.notes == []
    )
    assert found.metric == "client_accuracy_mean"


@pytest.mark.parametrize(("kind", "shown"), [("beside", [0.88, 0.89]), ("instead", [0.88, None])])
def test_a_model_that_no_client_uses_is_left_out(tmp_path, kind, shown):
    run_folder(tmp_path / "0", accuracies=(0.5, 0.88), columns=clients(0.5, 0.86))
    run_folder(tmp_path / "1", "H=2", accuracies=(0.2, 0.89), columns=clients(0.6, 0.91))
    summary = read_json(tmp_path / "1/summary.json") | {"own_models": kind}
    (tmp_path / "1/summary.json").write_text(json.dumps(summary))
    (tmp_path / "1/personal.safetensors").touch()
    write_checksums(tmp_path / "1", {})
    found = build_report(read_runs([tmp_path]), ReportOptions())
    assert read_numbers(found, "summary")["test_accuracy"].tolist() == shown
    assert read_numbers(found, "summary")["train_loss"].notna().tolist() == [True, kind == "beside"]


@pytest.mark.parametrize(
    ("weights", "splits", "says"),
    [
        (([10, 5], [8.0, 4.0]), ("a", "a"), "run 0 trains on 15 examples and run 1 on 12 of the"),
        (([10, 5], [10, 5]), ("a", "a"), ""),
        # Other clients may hold other numbers of examples.
        (([10, 5], [8, 4]), ("a", "b"), ""),
        ((None, [8, 4]), ("a", "a"), ""),
    ],
)
def test_runs_that_train_on_unequal_parts_of_the_same_clients(tmp_path, weights, splits, says):
    for number, (counts, split) in enumerate(zip(weights, splits, strict=True)):
        folder = run_folder(tmp_path / str(number), f"H={number + 1}")
        summary = read_json(folder / "summary.json") | {"partition_sha256": split}
        summary |= {} if counts is None else {"client_weights": counts}
        (folder / "summary.json").write_text(json.dumps(summary))
    notes = build_report(read_runs([tmp_path]), ReportOptions()).notes
    assert len(notes) == bool(says)
    assert all(note.startswith(says) and "evaluate.clients=true" in note for note in notes)


class Alone(fedlocal.Method):
    keeps_models = True

    def broadcast(self, server, client_id):
        return None


MEAN = "means of the scores of the clients' models"
AVERAGE = "the average of the clients' weights"
CHOSEN = "the one that most clients chose"
DITTO = strategies.ditto().companion


@pytest.mark.parametrize(
    ("method", "layer", "says"),
    [
        (strategies.local_only(period=3), nn.Identity, AVERAGE),
        (replace(strategies.local_only(period=3), companion=DITTO), nn.Identity, AVERAGE),
        (strategies.local_only(period=3), nn.BatchNorm1d, MEAN),
        (strategies.fedproto(period=3), nn.Identity, MEAN),
        (strategies.ifca(period=3), nn.Identity, CHOSEN),
        (Alone(period=3), nn.Identity, MEAN),
    ],
)
def test_the_note_says_what_the_test_loss_is(tmp_path, method, layer, says):
    torch.manual_seed(0)
    x = torch.randn(20, 2)
    y = (x[:, 0] > 0).long()
    model = nn.Sequential(nn.Linear(2, 3), layer(3), nn.Linear(3, 2))

    def simulate(method):
        data = [(x, 1 - y), (x, y), (x, y)]
        return fedlocal.simulate(model, data, method, rounds=2, test=(x, y), device="cpu")

    def score(weights):
        return nn.functional.cross_entropy(torch.func.functional_call(model.eval(), weights, x), y)

    result = simulate(method)
    result.save(tmp_path / "0")
    if getattr(method, "companion", None):
        result = simulate(replace(method, companion=None))
    own = [result.client_model(client).state_dict() for client in range(3)]
    candidates = {
        MEAN: sum(map(score, own)) / 3,
        AVERAGE: score({key: sum(one[key] for one in own) / 3 for key in own[0]}),
        CHOSEN: score(own[2]),
    }
    stored = pytest.approx(read_json(tmp_path / "0/summary.json")["test_loss"])
    assert [text for text, loss in candidates.items() if float(loss) == stored] == [says]
    run_folder(tmp_path / "1")
    runs, notes = drop_incomparable_metrics(read_runs([tmp_path]))
    assert says in notes[0] and (MEAN in notes[0]) == (says == MEAN)
    assert runs[0].summary["test_loss"] is None


@pytest.mark.extended
def test_a_single_run_explains_its_test_scores(cli):
    outcome = cli("strategy=local_only", "dataset=synthetic", "K=2", "H=1", "rounds=1")
    (last,) = (line for line in outcome.out.splitlines() if " -> " in line)
    assert AVERAGE in outcome.out and "client acc" in last and "  loss " not in last


@pytest.mark.parametrize("axis", ["rounds", "H"])
def test_a_figure_tells_hidden_lines_from_missing_ones(tmp_path, monkeypatch, axis):
    monkeypatch.setattr("fedlocal.report.figures.plots.draw_panels", lambda *_, **__: [])
    run_folder(tmp_path / "0", "K=1", "H=1")
    run_folder(tmp_path / "1", "K=1", "H=2")
    run_folder(tmp_path / "2", "K=2", "H=1", config=HEAD)
    run_folder(tmp_path / "3", "K=3", "H=1", columns={"test_accuracy": (None,) * 3})
    groups = build_report(read_runs([tmp_path]), ReportOptions()).groups
    hidden, missing = draw_paper_figure(groups, tmp_path / "f.svg", "test_accuracy", axis)
    assert "without a global model, whose test_accuracy is not comparable: K=2" in hidden
    assert "without a finite test_accuracy: K=3" in missing


MEASURED = clients(0.6, 0.9)


@pytest.mark.parametrize(
    ("given", "accuracies", "notes"),
    [
        ([({}, {}), (HEAD, MEASURED)], [0.9, None], 2),
        ([({}, {}), (HEAD, {})], [0.9, None], 2),
        ([(HEAD, {}), (HEAD, {})], [0.9, 0.9], 2),
        ([(HEAD, MEASURED), (HEAD, MEASURED)], [0.9, 0.9], 1),
        ([(HEAD, MEASURED)], [0.9], 0),
        ([({}, {}), ({}, MEASURED)], [0.9, 0.9], 0),
    ],
)
def test_a_run_without_the_clients_accuracies_is_named(tmp_path, given, accuracies, notes):
    for number, (config, columns) in enumerate(given):
        run_folder(tmp_path / f"{number}", accuracies=(0.5, 0.9), columns=columns, config=config)
    runs, found = drop_incomparable_metrics(read_runs([tmp_path]))
    assert [run.summary["test_accuracy"] for run in runs] == accuracies
    assert len(found) == notes
    if notes > 1:
        some = "1 of 2 runs lack client_accuracy_mean, the first is run 0"
        measured = any(columns for _, columns in given)
        which = some if measured else "no run has client_accuracy_mean"
        assert found[1] == f"{which}; evaluate.clients=true measures it"


def test_a_result_saved_from_python_tells_by_its_files(tmp_path):
    run_folder(tmp_path / "0", columns=clients(0.5, 0.6, 0.7))
    assert choose_accuracy_metric(group_runs(read_runs([tmp_path]))) == "test_accuracy"
    (tmp_path / "0/personal.safetensors").touch()
    assert choose_accuracy_metric(group_runs(read_runs([tmp_path]))) == "client_accuracy_mean"


@pytest.mark.extended
def test_a_report_leaves_the_checksums_of_a_run_valid(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for number in (0, 1):
        folder = run_folder(tmp_path / str(number), f"H={number + 1}")
        (folder / "curves.png").write_text("as the run drew it")
        (folder / "origin.json").write_text('{"overrides": []}')
        write_checksums(folder, {})
    before = {path: path.read_bytes() for path in tmp_path.glob("?/*")}
    report(["0", "1", "--table", "t.md"])
    assert {path: path.read_bytes() for path in tmp_path.glob("?/*")} == before
    (into,) = tmp_path.glob("reports/*/*")
    assert str(into.relative_to(tmp_path)) in capsys.readouterr().out
    assert (into / "summary.csv").exists() and (tmp_path / "t.md").exists()
    report(["0"])
    assert pd.read_csv("0/summary.csv")["train_loss"].tolist() == [pytest.approx(0.1)]
    subprocess.run(["sha256sum", "-c", "--quiet", "SHA256SUMS"], cwd="0", check=True)


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_a_file_without_a_folder_goes_to_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in (1, 2):
        run_folder(tmp_path / f"runs/{number}", f"H={number}")
    report(["runs", "--out", "new", "--table", "t.md", "--figure", "new/f.svg"])
    assert {"t.md", "f.svg", "summary.csv"} <= {path.name for path in (tmp_path / "new").iterdir()}
