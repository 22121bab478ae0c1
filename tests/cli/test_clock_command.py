"""`fedlocal-clock` on run folders with invented times, and its file in sweeps and reports."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest

import fedlocal
from fedlocal import read_rows, read_runs
from fedlocal.builders.run import build
from fedlocal.cli.clock import main
from fedlocal.jobs.run import run_job
from fedlocal.report import command as report
from fedlocal.report.analysis.clocks import retime_runs
from fedlocal.runs.results.result_files import format_csv
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.report.folders import amended

pytestmark = pytest.mark.extended

COMMON = "K=2 partition=iid model=logistic runtime=loop device=cpu rounds=10 evaluate.every=6"
AVERAGED = "strategy.momentum=0.5 strategy.buffers=average"
ROUND = 0.03
STEP = 0.01
ENCODING = 0.02
# The 650 parameters travel in 0.1 s, and a tenth of them takes 342 bytes with its indices.
BANDWIDTH = 26_000
RUNS = {
    "short": ("H=1", ROUND + STEP + 0.2),
    "long": ("H=8", ROUND + 8 * STEP + 0.2),
    "doubled": (f"H=1 {AVERAGED}", ROUND + STEP + 0.4),
    "sparse": (
        "H=1 strategy=fedavg uplink=topk uplink.compressor.ratio=0.1",
        ROUND + STEP + ENCODING + 2 * 342 / BANDWIDTH,
    ),
    "overlapped": ("H=4 strategy=cocod_sgd", ROUND + 0.2),
}


def write_seconds(folder, seconds, **columns):
    """Give ordinary rounds this duration, and those with checks or an evaluation twice as much."""
    ends = seconds * np.cumsum([2, 2, 1, 2, 1, 2, 1, 2, 1, 2])
    rows = zip(read_rows(folder), ends.tolist(), strict=True)
    text = format_csv([row | {"wall_seconds": end} | columns for row, end in rows])
    (folder / "metrics.csv").write_text(text, newline="")


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    root = tmp_path_factory.mktemp("real")
    for name, (overrides, seconds) in RUNS.items():
        folder = root / name
        folder.mkdir()
        composed = compose(f"{COMMON} checkpoint.every=10 {overrides}")
        run_job(build(composed.cfg), folder, build_run_metadata(composed), sweep="real")
        (folder / "SHA256SUMS").unlink()
        write_seconds(amended(folder, executor="2 processes, each: loop"), seconds)
    return root


@pytest.fixture(autouse=True)
def runs(originals, here):
    return shutil.copytree(originals, here / "runs")


def read_refusal(capsys, *arguments, command=main):
    with pytest.raises(SystemExit, match="2"):
        command([*arguments])
    return capsys.readouterr().err


def test_the_fit_finds_the_terms(capsys):
    main(["runs"])
    clock = fedlocal.read_clock("clock.json")
    terms = clock.seconds_per_round, clock.seconds_per_step, clock.bandwidth_bytes
    assert terms == pytest.approx((ROUND, STEP, BANDWIDTH))
    assert clock.seconds_per_encoding == pytest.approx({"TopK": ENCODING})
    assert capsys.readouterr().err == ""
    main(["runs/overlapped", "--check", "clock.json", "--bandwidth", "13kB"])
    assert capsys.readouterr().out.split()[-5:] == ["4", "0.2300", "0.4300", "+87%", "overlapped"]


def test_a_deployment_is_fitted_to_the_bytes_of_its_server(runs, capsys):
    for name in RUNS:
        ledger = fedlocal.load_ledger(runs / name / "ledger.npz")
        transfer = (ledger.uplink_bytes + ledger.downlink_bytes) / 10 / BANDWIDTH
        seconds = 3 + STEP * ledger.records[0].steps[0] + transfer
        write_seconds(amended(runs / name, sites=[{}, {}]), seconds)
    main(["runs"])
    clock = fedlocal.read_clock("clock.json")
    assert clock.runtime == "deployed"
    assert (clock.seconds_per_round, clock.bandwidth_bytes) == pytest.approx((3, BANDWIDTH))
    amended(runs / "long", sites=[])
    assert "to 2 sites, not 2 ranks" in read_refusal(capsys, "runs", "--check", "clock.json")


def test_contradicting_runs_warn_and_give_no_negative_term(runs, capsys):
    write_seconds(runs / "doubled", 0.1)
    main(["runs/short", "runs/long", "runs/doubled"])
    assert "the fit misses short by" in capsys.readouterr().err
    assert fedlocal.read_clock("clock.json").bandwidth_bytes == pytest.approx(1e12)


@pytest.mark.parametrize(
    ("names", "added"),
    [
        ("short doubled overlapped", ["local_sgd H=64"]),
        ("short long sparse", [f"local_sgd H=2 {AVERAGED}"]),
        ("long doubled", ["local_sgd H=64"]),
        ("doubled", ["local_sgd H=2", "local_sgd H=64"]),
        ("sparse", ["local_sgd H=2", f"local_sgd H=2 {AVERAGED}", "local_sgd H=64"]),
    ],
)
def test_the_missing_runs_are_named(names, added, capsys):
    message = read_refusal(capsys, *(f"runs/{name}" for name in names.split()))
    assert [part.split(",")[0] for part in message.split("a run with strategy=")[1:]] == added
    assert not Path("clock.json").exists()


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ({"executor": "loop"}, "run long: one process trained all clients"),
        ({"executor": "3 processes, each: loop"}, "doubled has 2 ranks, and long has 3 ranks"),
        ({"workload": None}, "the summary has no workload; repeat the run"),
    ],
)
def test_an_unsuitable_run_is_named(runs, entries, message, capsys):
    amended(runs / "long", **entries)
    assert message in read_refusal(capsys, "runs")


def test_a_run_that_evaluates_every_round_is_refused(runs, capsys):
    write_seconds(runs / "long", 1, train_loss=1)
    assert "has 0; repeat it with rounds=15 evaluate.every=15" in read_refusal(capsys, "runs")


def test_an_asynchronous_run_is_refused(runs, cli, capsys):
    assert cli(*COMMON.split(), "H=1", "strategy=fedasync", "hydra.run.dir=runs/async").code == 0
    (runs / "async/SHA256SUMS").unlink()
    amended(runs / "async", executor="2 processes, each: loop")
    assert "run async: a fitted clock cannot time asynchronous" in read_refusal(capsys, "runs")


def test_a_sweep_takes_the_file_and_a_report_changes_its_bandwidth(cli):
    main(["runs"])
    clock = "clock=fitted clock.path=clock.json clock.bandwidth_bytes=52e3"
    line = f"-m {COMMON} {clock} H=2 strategy=local_sgd,cocod_sgd hydra.sweep.dir=sweep"
    assert cli(*line.split()).code == 0
    swept = read_runs([Path("sweep")])
    assert [run.summary["sim_seconds"] for run in swept] == pytest.approx([1.5, 1.3])
    slower = retime_runs(swept, {"bandwidth_bytes": 13e3})[0]
    assert [run.summary["sim_seconds"] for run in slower] == pytest.approx([4.5, 4.3])


@pytest.mark.usefixtures("cli")
def test_a_report_takes_the_file_and_names_the_runs_that_it_does_not_cover(capsys):
    main(["runs/short", "runs/long", "runs/doubled"])
    report.main(["runs", "--clock", "clock.json"])
    notes = capsys.readouterr().err
    assert "without the compressor TopK" in notes and "assumes the same time" in notes
    rows = csv.DictReader(Path("runs-replayed/summary.csv").read_text().splitlines())
    seconds = sorted(float(row["sim_seconds"]) for row in rows if row["sim_seconds"])
    assert seconds == pytest.approx([2.3, 2.4, 3.1, 4.4])
    arguments = "runs", "--clock", "clock.json", "--latency", "1ms"
    assert "only the bandwidth" in read_refusal(capsys, *arguments, command=report.main)
