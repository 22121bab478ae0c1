"""Every stored folder of every release loads, reports and predicts, and stays unchanged."""

import csv
import shutil

import pandas as pd
import pytest
from safetensors.torch import load_file

import fedlocal
from fedlocal.jobs.provenance import load_origin
from fedlocal.report.command import main as report
from fedlocal.runs.record.record import load_record
from partitions.storage import load_npz
from tests.released.stored import write_files
from tests.support.released import find_stored, list_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import digests

pytestmark = pytest.mark.extended

RELEASES = [name.partition("/")[0] for name in list_stored("folders")]


@pytest.mark.parametrize("release", RELEASES)
def test_every_folder_opens(release, here):
    shutil.copytree(find_stored(release), here / "runs")
    write_files(here / "files")
    before = digests(here)
    folders = [path.parent for path in here.rglob("origin.json")]
    assert len(folders) >= 4
    for folder in folders:
        assert load_origin(folder).config["strategy"]
        assert (load_record(folder) is None) != (folder / "record.json").exists()
        assert len(load_npz(folder / "partition.npz")) > 0
        if (folder / "metrics.csv").exists():
            assert fedlocal.read_rows(folder)[0]["round"] == 1
        if (folder / "summary.json").exists():
            [run] = fedlocal.read_runs([folder])
            assert run.summary["config"]["strategy"]
            assert len(fedlocal.load_ledger(folder / "ledger.npz").records) == len(run.history)
            assert all(load_file(path) for path in folder.glob("*.safetensors"))
    for table in here.glob("runs/folders/table"):
        then = pd.read_csv(table / "answers.csv")
        finished, interrupted = (
            fedlocal.predict(table / name, "files/patients.csv", client="Ost")
            for name in ("finished", "interrupted")
        )
        # Answers are computed in float32, whose last bit depends on the version of PyTorch.
        pd.testing.assert_frame_equal(finished, then, rtol=1e-6)
        assert interrupted.shape == then.shape
    assert digests(here) == before


@pytest.mark.usefixtures("no_drawing")
def test_one_report_covers_the_runs_of_all_releases(here, monkeypatch):
    names = list_stored("folders/finished") + list_stored("folders/sweep/0")
    folders = [str(shutil.copytree(find_stored(name), here / "runs" / name)) for name in names]
    before = digests(here / "runs")
    monkeypatch.setattr("sys.argv", ["fedlocal-report", *folders, "--out=out"])
    report()
    with open("out/summary.csv", newline="") as table:
        assert len([*csv.DictReader(table)]) == 2 * len(RELEASES)
    assert digests(here / "runs") == before
