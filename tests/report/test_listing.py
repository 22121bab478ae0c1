"""`fedlocal-runs`: a line for each run, whatever became of it."""

import json
import os

import pytest

from fedlocal.report.listing import main
from fedlocal.utils.files.folder_lock import lock_folder


def folder(path, given, summary=None, metrics="", checkpoint=False, began=0):
    (path / ".hydra").mkdir(parents=True)
    (path / ".hydra/overrides.yaml").write_text(json.dumps(given))
    os.utime(path / ".hydra/overrides.yaml", (began, began))
    if summary is not None:
        text = summary if isinstance(summary, str) else json.dumps({"overrides": given} | summary)
        (path / "summary.json").write_text(text)
    if metrics:
        (path / "metrics.csv").write_text(metrics)
    if checkpoint:
        (path / "checkpoint").mkdir()


def listed(capsys, *arguments):
    main([str(one) for one in arguments])
    return [line[18:].split("  ") for line in capsys.readouterr().out.splitlines()]


@pytest.mark.smoke
def test_every_state_newest_first(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    done = {"round": 5, "train_loss": 0.25, "test_accuracy": 0.5, "diverged": False}
    lost = {"round": 2, "train_loss": None, "test_accuracy": None, "diverged": True}
    rows = "round,train_loss,test_accuracy\n1,0.5,\n2,0.25,\n"
    root = tmp_path / "outputs"
    folder(root / "a", ["K=4", "tracking=wandb"], done | {"config": {"name": "FedBN"}}, began=7e8)
    folder(root / "b", ["lr=1e30"], lost, began=6e8)
    folder(root / "c", ["name=Mine", "+x=1"], metrics=rows, checkpoint=True, began=5e8)
    folder(root / "d", [], metrics=rows, began=4e8)
    folder(root / "sweep/0", [], began=3e8)
    folder(root / "sweep/1", [], summary="{", began=2e8)
    (root / "sweep/0/error.txt").touch()
    with lock_folder(root / "d"):
        found = [[cell for cell in row if cell.strip()] for row in listed(capsys)]
    assert [[cell.strip().replace("\\", "/") for cell in row] for row in found] == [
        ["FedBN", "acc 0.5000", "finished", "5 rounds", "outputs/a", "K=4"],
        ["diverged", "2 rounds", "outputs/b", "lr=1e30"],
        ["Mine", "loss 0.25", "interrupted", "2 rounds", "outputs/c", "x=1"],
        ["loss 0.25", "running", "2 rounds", "outputs/d"],
        ["failed", "0 rounds", "outputs/sweep/0"],
        ["damaged", "outputs/sweep/1"],
    ]


def test_texts_stay_texts(tmp_path, capsys):
    folder(tmp_path / "a", ["name=red\x1b[31m\nline", f"x={'long ' * 90}"])
    (line,) = listed(capsys, tmp_path)
    assert line[0] == r"red\x1b[31m\nline" and line[-1].endswith("…")


def test_no_run(tmp_path, capsys):
    with pytest.raises(SystemExit) as caught:
        main([str(tmp_path)])
    assert caught.value.code == 2
    assert capsys.readouterr().err == f"fedlocal-runs: no run in {tmp_path}\n"


def test_a_run_that_selects_a_round_shows_the_score_of_its_model(tmp_path, capsys):
    summary = {"round": 3, "test_accuracy": 0.75, "best_round": 2}
    folder(tmp_path / "run", [], summary, "round,test_accuracy\n1,0.25\n2,0.5\n3,0.75\n")
    assert listed(capsys, tmp_path)[0][:3] == ["acc 0.5000 in round 2", "finished", "3 rounds"]
