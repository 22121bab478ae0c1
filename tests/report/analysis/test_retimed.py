import csv
import hashlib
import json
from dataclasses import replace

import numpy as np
import pytest

from fedlocal import load_ledger
from fedlocal.report.command import main as report
from fedlocal.rounds.ledger import REGION_BYTES, RegionRecord, save_ledger
from fedlocal.utils.checks import parse_bandwidth, parse_seconds
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder

pytestmark = pytest.mark.usefixtures("no_drawing")


def seconds_in(folder):
    with (folder / "summary.csv").open(newline="") as file:
        return {row["run"]: row["sim_seconds"] for row in csv.DictReader(file)}


def refused(capsys, *arguments) -> str:
    with pytest.raises(SystemExit) as stop:
        report([str(argument) for argument in arguments])
    out, err = capsys.readouterr()
    assert (stop.value.code, out, err.count("\n")) == (2, "", 1)
    return err


def fingerprint(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in folder.rglob("*.*")}


@pytest.mark.parametrize(
    ("text", "value"),
    [("50ms", 0.05), ("3us", 3e-6), ("1.5 s", 1.5), ("0s", 0.0), ("1e-3s", 0.001),
     ("10ms,20ms", [0.01, 0.02])],
)  # fmt: skip
def test_times(text, value):
    assert parse_seconds(text) == pytest.approx(value)


@pytest.mark.parametrize(
    ("text", "value"),
    [("8bit", 1), ("8kbit", 1e3), ("100Mbit", 12.5e6), ("1Gbit/s", 125e6), ("3B", 3),
     ("2kB/s", 2e3), ("12.5MB", 12.5e6), (".5GB", 5e8), ("1MB,2MB", [1e6, 2e6])],
)  # fmt: skip
def test_bandwidths(text, value):
    assert parse_bandwidth(text) == pytest.approx(value)


@pytest.mark.parametrize("text", ["50", "ms", "-1ms", "50 m", "50MS", "", "nan s", "1ms,"])
def test_what_is_no_time_is_refused(text):
    with pytest.raises(ValueError, match="is not a time: write a number and one of us, ms, s"):
        parse_seconds(text)


@pytest.mark.parametrize("text", ["100Mb", "100mbit", "100", "100Mbit/h", "inf"])
def test_what_is_no_bandwidth_is_refused(text):
    with pytest.raises(ValueError, match=r"is not a bandwidth: .*, as in 100Mbit or 12\.5MB"):
        parse_bandwidth(text)


@pytest.mark.extended
def test_what_is_named_is_replaced_and_the_rest_stays(tmp_path):
    # Two clients in turn, of which the second is the slower.
    clock = {"clock": {"seconds_per_step": [0.01, 0.03]}}
    kept = run_folder(tmp_path / "runs/0", config=clock)
    before = fingerprint(tmp_path)
    report([str(kept), "--latency", "1s", "--bandwidth", "8kbit", "--out", str(tmp_path / "out")])
    # Three rounds of: a second and a kilobyte's second each way, and ten steps.
    assert seconds_in(tmp_path / "out") == {"0": str(3 * (2 + 2 + 0.3))}
    assert {path: before[path] for path in before} == fingerprint(tmp_path / "runs")
    summary = (tmp_path / "out/summary.csv").read_text()
    assert "clock.latency_seconds,clock.bandwidth_bytes" in summary and ",1,1000," in summary


def test_times_to_accuracy_follow(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.5, 0.9))
    report([str(tmp_path), "--seconds-per-step", "1s", "--target", "0.9", "--out",
            str(tmp_path / "out")])  # fmt: skip
    with (tmp_path / "out/target.csv").open(newline="") as file:
        (row,) = csv.DictReader(file)
    assert float(row["seconds"]) == pytest.approx(2 * (10 + 0.1016))
    assert float(row["rounds"]) == 2


@pytest.mark.extended
def test_the_links_of_regions_have_columns_and_a_clock_of_their_own(tmp_path):
    run_folder(tmp_path / "runs/flat", "name=flat")
    # Two regions send a kilobyte in every round, each way; a round has 0.2016 seconds without them.
    totals = dict.fromkeys(REGION_BYTES, (2000, 4000, 6000))
    totals["sim_seconds"] = tuple(t * (0.2016 + 0.1016) for t in (1, 2, 3))
    run = run_folder(tmp_path / "runs/regions", "name=regions", columns=totals)
    links = RegionRecord(np.array([0, 0, 1, 1]), np.full(2, 1000), np.full(2, 1000))
    ledger = load_ledger(run / "ledger.npz")
    records = tuple(record._replace(regions=links) for record in ledger.records)
    save_ledger(replace(ledger, records=records), run / "ledger.npz")
    far = ["--region-latency", "1s,2s", "--region-bandwidth", "8kbit"]
    report([str(tmp_path / "runs"), *far, "--out", str(tmp_path / "out")])
    with (tmp_path / "out/summary.csv").open(newline="") as file:
        flat, regions = csv.DictReader(file)
    assert float(flat["sim_seconds"]) == pytest.approx(3 * 0.2016)
    assert float(regions["sim_seconds"]) == pytest.approx(3 * (0.2016 + 2 * 3))
    assert [row[key] for row in (flat, regions) for key in REGION_BYTES] == ["", "", "6000", "6000"]


def test_examples_may_cost_time(tmp_path, capsys):
    run = run_folder(tmp_path / "0")
    more = ("--seconds-per-example", "1ms", "--out", tmp_path / "out")
    # As an earlier version wrote it.
    assert "the ledger has no example counts" in refused(capsys, run, *more)
    ledger = load_ledger(run / "ledger.npz")
    save_ledger(replace(ledger, examples=np.full(4, 32), batch_size=32), run / "ledger.npz")
    report([str(argument) for argument in (run, *more)])
    # Three rounds of ten steps.
    assert float(seconds_in(tmp_path / "out")["0"]) == pytest.approx(3 * (0.1016 + 10 * 0.042))


@pytest.mark.extended
def test_batches_of_several_sizes_need_a_price_of_an_example(tmp_path, capsys):
    for size in (32, 128):
        config = {"batch_size": size}
        run = run_folder(tmp_path / f"sweep/{size}", f"batch_size={size}", config=config)
        counted = replace(load_ledger(run / "ledger.npz"), examples=np.full(4, size))
        save_ledger(replace(counted, batch_size=size), run / "ledger.npz")
    report([str(tmp_path / "sweep")])
    line = "simulated seconds are the same for a step with batch_size=32 and 128; set clock.seconds"
    assert line in capsys.readouterr().err
    report([str(tmp_path / "sweep"), "--seconds-per-example=1ms", "--seconds-per-step=0"])
    assert "same for a step" not in capsys.readouterr().err


def test_by_default_the_files_go_beside_the_folder(tmp_path):
    run_folder(tmp_path / "sweep/0")
    before = fingerprint(tmp_path)
    report([str(tmp_path / "sweep"), "--latency", "1ms"])
    assert fingerprint(tmp_path / "sweep") == before
    assert "0" in seconds_in(tmp_path / "sweep-replayed")


@pytest.mark.extended
def test_a_run_s_own_folder_is_no_place_for_other_seconds(tmp_path, capsys):
    run = run_folder(tmp_path / "0")
    err = refused(capsys, run, "--latency", "1ms", "--out", run)
    assert "is a run's folder, which keeps the simulated times of its own clock" in err


@pytest.mark.extended
def test_runs_whose_course_the_clock_decided_lose_their_seconds_and_are_named(tmp_path, capsys):
    run_folder(tmp_path / "a", "K=2")
    run_folder(tmp_path / "b", "K=3", clock_decided="a deadline decided who answered with what")
    report([str(tmp_path), "--latency", "1s", "--out", str(tmp_path / "out")])
    err = capsys.readouterr().err
    assert "no simulated seconds, since they cannot be timed again: a deadline decided" in err
    assert "(in b)" in err and "a clock with latency_seconds=1, instead of the runs' own" in err
    timed = seconds_in(tmp_path / "out")
    assert float(timed["a"]) > 6 and timed["b"] == ""
    with (tmp_path / "out/target.csv").open(newline="") as file:
        rows = {row["K"]: row for row in csv.DictReader(file)}
    assert rows["3"]["seconds"] == "" and float(rows["3"]["rounds"]) == 3


@pytest.mark.extended
def test_if_no_run_can_be_timed_again_nothing_is_written(tmp_path, capsys):
    run = run_folder(tmp_path / "a", clock_decided="the period followed the simulated seconds")
    err = refused(capsys, run, "--latency", "1s", "--out", tmp_path / "out")
    assert "no run can be timed under another clock: the period followed" in err
    assert not (tmp_path / "out").exists()


def test_a_run_without_a_ledger_is_not_timed(tmp_path, capsys):
    run = run_folder(tmp_path / "a")
    (run / "ledger.npz").unlink()
    assert "has no ledger" in refused(capsys, run, "--latency", "1s")


@pytest.mark.extended
def test_a_clock_that_does_not_give_the_run_s_own_seconds_is_not_trusted(tmp_path, capsys):
    run = run_folder(tmp_path / "a")
    summary = json.loads((run / "summary.json").read_text())
    summary["config"]["clock"]["seconds_per_step"] = 0.02
    (run / "summary.json").write_text(json.dumps(summary))
    assert "do not reproduce the seconds in its metrics.csv" in refused(
        capsys, run, "--latency", "1s"
    )


@pytest.mark.extended
def test_a_clock_whose_file_has_gone_is_said(tmp_path, capsys):
    np.save(tmp_path / "trace.npy", np.ones((1, 1)))
    run = run_folder(tmp_path / "a")
    summary = json.loads((run / "summary.json").read_text())
    law = {"_target_": "fedlocal.read_step_times", "path": str(tmp_path / "gone.npy")}
    summary["config"]["clock"]["law"] = law
    (run / "summary.json").write_text(json.dumps(summary))
    err = refused(capsys, run, "--latency", "1s")
    assert "the clock cannot be built again" in err and "gone.npy" in err


@pytest.mark.extended
@pytest.mark.parametrize("law", [{"_target_": "os.mkdir"}, "${oc.create:{_target_:os.mkdir}}"])
def test_a_clock_of_others_code_is_not_built(tmp_path, capsys, law):
    run = run_folder(tmp_path / "a")
    summary = json.loads((run / "summary.json").read_text())
    summary["config"]["clock"]["law"] = [law]
    (run / "summary.json").write_text(json.dumps(summary))
    assert "and a report never runs code that a run folder names" in refused(
        capsys, run, "--latency", "1s"
    )


@pytest.mark.extended
def test_a_value_that_no_clock_has_is_refused(tmp_path, capsys):
    assert "clock.bandwidth_bytes must be positive" in refused(
        capsys, run_folder(tmp_path / "a"), "--bandwidth", "0Mbit"
    )
