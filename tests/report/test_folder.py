"""Reports, sweeps and runs touch only the files that they have written."""

import os
import shutil
from pathlib import Path

import pytest

from fedlocal.report.command import main as report
from tests.support.released import find_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import digests

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

RUN = ("dataset=synthetic", "model=logistic", "K=2", "rounds=2", "device=cpu")
SWEEP = ("-m", *RUN, "H=1,2", "hydra.sweep.dir=sweep")
OWN = b"id,label\n1,ill\n"


def refuse(capsys, *arguments):
    with pytest.raises(SystemExit, match="2"):
        report([*arguments])
    return capsys.readouterr().err.splitlines()[-1]


def test_a_report_writes_nothing_if_a_file_is_in_its_way(cli, here, capsys):
    assert cli(*RUN, "hydra.run.dir=run").code == 0
    for name in ("target.csv", "groups.md", "published.csv"):
        Path(name).write_bytes(OWN)
    before = digests(here)
    line = refuse(capsys, ".")
    assert "groups.md, target.csv in ." in line and "--out" in line
    assert digests(here) == before


def test_files_of_its_names_stay_if_the_report_has_none_such(cli, here):
    assert cli(*RUN, "hydra.run.dir=run").code == 0
    names = "published.csv", "clients.png", "comparison.md", "report.html"
    for name in names:
        Path(name).write_bytes(OWN)
    for _ in range(2):
        report(["."])
    assert {Path(name).read_bytes() for name in names} == {OWN}


def test_a_report_replaces_its_own_files_but_no_edited_one(cli, here, capsys):
    assert cli(*SWEEP).code == 0
    report(["sweep", "--target", "0.1", "--compare", "H", "--table", "sweep/groups.tex"])
    assert Path("sweep/target.png").exists()
    report(["sweep"])
    assert not Path("sweep/target.png").exists() and Path("sweep/comparison.md").exists()
    with Path("sweep/groups.md").open("a") as file:
        file.write("My conclusion.\n")
    assert "replace groups.md in sweep" in refuse(capsys, "sweep")


def test_a_report_redraws_the_curves_of_a_run_that_was_extended(cli, here):
    assert cli(*RUN, "hydra.run.dir=run").code == 0
    report(["run"])
    assert cli("resume=run", "rounds=3").code == 0
    report(["run"])
    assert ",3,30," in Path("run/summary.csv").read_text()


@pytest.mark.parametrize("name", ["target.csv", "failed.txt"])
def test_a_sweep_checks_its_folder_before_it_trains(cli, here, name):
    Path("sweep").mkdir()
    Path("sweep", name).write_bytes(OWN)
    line = cli(*SWEEP).refused
    assert f"replace {name} in sweep" in line and "--out" in line
    assert os.listdir("sweep") == [name] and Path("sweep", name).read_bytes() == OWN


@pytest.mark.parametrize("stored", ["5e9bdec/extended_recipes", "8fb1f4b/own_names"])
def test_the_report_of_an_earlier_release_is_replaced(here, capsys, stored):
    shutil.copytree(find_stored(f"{stored}/sweep"), "sweep")
    earlier = Path("sweep/target.csv").read_bytes()
    Path("sweep/target.csv").write_bytes(OWN)
    assert "target.csv" in refuse(capsys, "sweep")
    Path("sweep/target.csv").write_bytes(earlier)
    os.utime("sweep/target.csv", (0, 0))
    Path("sweep/roc.png").write_bytes(OWN)
    report(["sweep"])
    # The stored sweep has lost its second job.
    assert len(Path("sweep/summary.csv").read_text().splitlines()) == 2
    assert Path("sweep/roc.png").read_bytes() == OWN


def test_a_run_replaces_no_file_in_a_folder_that_holds_no_run(cli, here):
    Path("project").mkdir()
    Path("project/clients.csv").write_bytes(OWN)
    assert "would replace clients.csv" in cli(*RUN, "hydra.run.dir=project").refused
    assert Path("project/clients.csv").read_bytes() == OWN


def test_a_saved_result_replaces_no_file_in_a_folder_that_holds_no_run(here):
    import torch

    import fedlocal
    from strategies import local_sgd

    clients = [(torch.eye(2), torch.arange(2))]
    result = fedlocal.simulate(torch.nn.Linear(2, 2), clients, local_sgd(0.1, 1), rounds=1)
    Path("clients.csv").write_bytes(OWN)
    with pytest.raises(ValueError, match=r"would replace clients\.csv"):
        result.save(".")
    assert os.listdir() == ["clients.csv"]
