"""The time to a target includes the download of redundant copies, on the link of the report."""

import json
from pathlib import Path

import pandas as pd
import pytest

from fedlocal.report.analysis.clocks import compute_download_seconds
from fedlocal.report.command import main as report
from fedlocal.report.runs import read_run
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]


def rank(folder, *options):
    report([str(folder), "--target", "0.8", "--out", str(folder / "out"), *options])
    return pd.read_csv(folder / "out/target.csv"), (folder / "out/target.md").read_text()


def test_the_download_can_change_the_winner(tmp_path):
    method_folder(tmp_path, "fedavg", accuracies=(0.5, 0.8))
    copies = method_folder(tmp_path, "ri_sgd", accuracies=(0.8, 0.9))
    amended(copies, redundant_examples=40, client_weights=[25] * 4)
    plain, text = rank(tmp_path)
    assert "Fastest: RI-SGD" in text and "whose download is left out" in text
    amended(copies, copied_bytes=4 * 1_250_000)
    costs, text = rank(tmp_path)
    assert [*costs.copies_seconds] == [0, 1.05] and "Fastest: FedAvg" in text
    assert [*costs.seconds - plain.seconds] == pytest.approx([0, 1.05])
    assert [row[2] for row in cells(tmp_path / "out/target.md")] == ["of which copies", "0", "1.05"]
    assert [*rank(tmp_path, "--bandwidth", "10Mbit,1Mbit")[0].copies_seconds] == [0, 10.05]


def test_tables_mark_the_bytes_of_a_run_with_copies(tmp_path):
    method_folder(tmp_path, "fedavg", accuracies=(0.5, 0.8))
    copies = method_folder(tmp_path, "ri_sgd", accuracies=(0.8, 0.9))
    amended(copies, redundant_examples=40, client_weights=[25] * 4)
    rank(tmp_path, "--table", "paper.md")
    for name in ("target.md", "paper.md"):
        headings, *rows = cells(tmp_path / "out" / name)
        marked = [(row[0], headings[at]) for row in rows for at, x in enumerate(row) if "⊕" in x]
        assert marked == [("RI-SGD", heading) for heading in headings if "kB" in heading] != []
        assert "⊕: the bytes leave out the redundant" in (tmp_path / "out" / name).read_text()


def test_a_run_records_the_stored_size_of_its_copies(cli):
    assert cli("model=logistic", "K=4", "rounds=1", "redundancy=0.25", "hydra.run.dir=r").code == 0
    summary = json.loads(Path("r/summary.json").read_text())
    # 64 pixels in float32, and a label in int64.
    assert summary["copied_bytes"] == summary["redundant_examples"] * (64 * 4 + 8) > 0


def test_runs_that_differed_in_their_link_are_one_run_on_another_link(tmp_path):
    for bandwidth in (1e5, 1e7):
        method_folder(tmp_path, "fedavg", f"clock.bandwidth_bytes={bandwidth}")
    assert len(rank(tmp_path, "--latency", "1ms")[0]) == 2
    assert len(rank(tmp_path, "--bandwidth", "10Mbit")[0]) == 1


def test_the_processes_of_a_fitted_clock_share_one_link_for_their_copies(tmp_path):
    folder = method_folder(tmp_path, "ri_sgd")
    clock = {"_target_": "fedlocal.FittedClock", "bandwidth_bytes": 1e6}
    copies = {"redundant_examples": 40, "client_weights": [25] * 4, "copied_bytes": 4_000_000}
    amended(folder, config={"clock": clock}, **copies)
    assert compute_download_seconds(read_run(folder, "")) == 4
