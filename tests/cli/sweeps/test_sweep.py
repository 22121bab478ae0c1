import csv
import json
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from fedlocal import read_runs
from fedlocal.cli.sweeps.keys import drop_target_from_builtin_jobs
from fedlocal.report import write
from fedlocal.report.command import main as report
from fedlocal.report.figures.plots import draw_training_curves
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.csv_files import tabulate_runs
from fedlocal.rounds import single_round
from tests.support.paths import ROOT

CONF = ROOT / "conf"
QUICK = ("dataset=quadratic", "rounds=2")


def sweep_folder(here: Path) -> Path:
    (record,) = here.rglob("multirun.yaml")
    return record.parent


def table_of(folder: Path) -> list[dict[str, str]]:
    with (folder / "summary.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def finished_run(folder: Path, *overrides: str, loss: float = 1.0) -> Path:
    """What a report needs of a run."""
    folder.mkdir(parents=True)
    row = {"round": 1, "local_steps": 10, "train_loss": loss, "test_accuracy": "", "sim_seconds": 1}
    row |= {"uplink_bytes": 10, "downlink_bytes": 10}
    with (folder / "metrics.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, fieldnames=list(row))
        writer.writeheader()
        writer.writerow(row)
    config = OmegaConf.create({"K": 8, "partition": {"alpha": 0.1}, "model": {"hidden": [128]}})
    given = OmegaConf.from_dotlist([one for one in overrides if not one.startswith("strategy")])
    config = OmegaConf.to_container(OmegaConf.merge(config, given))
    choice = next((one for one in overrides if one.startswith("strategy=")), "strategy=local_sgd")
    choices = dict([choice.split("=")])
    about = {"overrides": list(overrides), "config": config, "choices": choices}
    (folder / "summary.json").write_text(json.dumps({"round": 1, "train_loss": loss} | about))
    return folder


@pytest.mark.smoke
def test_sweep(cli, here, monkeypatch):
    monkeypatch.setattr(write, "draw_training_curves", draw_training_curves)
    arguments = ("K=2,3", "strategy=local_sgd,vrl_sgd", "model.bias=true")
    # The flag may stand anywhere.
    outcome = cli(*QUICK, "-m", *arguments)
    assert outcome.code == 0 and outcome.err == ""
    folder = sweep_folder(here)
    table = table_of(folder)
    assert [(row["run"], row["K"], row["strategy"]) for row in table] == [
        ("0", "2", "local_sgd"),
        ("1", "2", "vrl_sgd"),
        ("2", "3", "local_sgd"),
        ("3", "3", "vrl_sgd"),
    ]
    for row in table:
        summary = json.loads((folder / row["run"] / "summary.json").read_text())
        assert float(row["train_loss"]) == summary["train_loss"]
        assert float(row["sim_seconds"]) == summary["sim_seconds"]
        assert (row["uplink_bytes"], row["test_accuracy"]) == (str(summary["uplink_bytes"]), "")
    assert len((folder / "summary.md").read_text().splitlines()) == 2 + len(table)
    assert (folder / "curves.png").read_bytes().startswith(b"\x89PNG\r\n")
    # The page is for fedlocal-report: a sweep ends without delay.
    assert not (folder / "report.html").exists()
    printed = outcome.out.splitlines()[-6:]
    assert printed[0].split()[:4] == ["run", "K", "strategy", "train"]
    methods = 2 * ["Local SGD", "VRL-SGD"]
    assert all(method in line for method, line in zip(methods, printed[1:5], strict=True))
    # What all share is said once.
    shared = outcome.out.splitlines()[-7]
    assert shared.startswith("all runs: dataset=quadratic rounds=2 model.bias=")
    assert printed[5].startswith("4 runs -> ")


@pytest.mark.extended
def test_values_with_commas(cli, here):
    # A key of one's own is read by the name of the job.
    note = ("+note='a=b, c'", "hydra.job.name=${note}")
    outcome = cli("-m", "dataset=synthetic", "rounds=1", "model.hidden=[4],[4,3]", *note)
    assert outcome.code == 0, outcome.err
    table = table_of(sweep_folder(here))
    assert [row["model.hidden"] for row in table] == ["[4]", "[4,3]"]
    assert {row["note"] for row in table} == {"a=b, c"}


@pytest.mark.extended
@pytest.mark.parametrize("launcher", [(), ("hydra/launcher=stacked",)])
def test_a_refused_job_is_named_and_the_others_go_on(cli, here, launcher):
    # One value is no sweep, whatever its spelling.
    fixed = "dataset=synthetic", "rounds=1", "lr=1e-1", "model.hidden=choice([4])"
    outcome = cli("-m", *fixed, "K=2,0", "H=1,2", *launcher)
    assert outcome.code == 2
    reason = "K must be a whole number >= 1, got 0; for example K=8"
    refused = [f"job 2 (K=0 H=1): {reason}", f"job 3 (K=0 H=2): {reason}"]
    assert outcome.err.splitlines() == [
        *(f"fedlocal: {one}" for one in refused),
        "fedlocal: without a result:",
        *(f"  {one}" for one in refused),
    ]
    folder = sweep_folder(here)
    assert (folder / "failed.txt").read_text().splitlines() == [f"2 in {one}" for one in refused]
    assert {path.name for path in folder.iterdir() if path.is_dir()} == {"0", "1"}
    assert [row["run"] for row in table_of(folder)] == ["0", "1"]


@pytest.mark.extended
def test_the_first_of_a_sweep_may_be_refused(cli, here):
    assert cli("-m", *QUICK, "K=0,2").code == 2
    assert [row["run"] for row in table_of(sweep_folder(here))] == ["1"]


@pytest.mark.extended
def test_settings_that_only_the_swept_options_have(cli, here):
    given = "-m", *QUICK, "strategy=fedprox,fednova", "strategy.mu=0.1"
    # As a number, this folder would be 20261221.
    outcome = cli(*given, "hydra.sweep.dir=2026_12_21")
    assert (outcome.code, outcome.err) == (0, "")
    for job in "01":
        summary = json.loads((here / "2026_12_21" / job / "summary.json").read_text())
        assert summary["config"]["strategy"]["mu"] == 0.1
        assert "strategy.mu=0.1" in summary["overrides"]
    outcome = cli("-m", *QUICK, "strategy=local_sgd,fedavg", "strategy.mu=0.1")
    assert outcome.refused.startswith("fedlocal: strategy=local_sgd: there is no key strategy.mu (")
    assert "strategy=fedprox strategy.mu=0.01); strategy has lr, " in outcome.refused


OWN = """
from strategies import local_sgd

def method(lr, period):
    return local_sgd(lr=lr / 2, period=period)
"""


@pytest.mark.extended
def test_a_method_of_ones_own_beside_another(cli, here):
    (here / "mine.py").write_text(OWN)
    given = "strategy=local_sgd,own", "strategy._target_=mine.method"
    assert cli("-m", *QUICK, *given, "hydra.sweep.dir=both").code == 0
    assert cli(*QUICK, "hydra.run.dir=plain").code == 0
    assert cli(*QUICK, "lr=0.05", "hydra.run.dir=half").code == 0
    losses = [
        json.loads((here / run / "summary.json").read_text())["train_loss"]
        for run in ("both/0", "both/1", "plain", "half")
    ]
    assert losses[:2] == losses[2:] and losses[0] != losses[1]


@pytest.mark.parametrize("group", [path.parent.name for path in CONF.glob("*/own.yaml")])
def test_a_target_is_that_of_the_option_own(group):
    inside = "own._target_" if group == "metrics" else "_target_"
    one, other = f"{group}.{inside}=mine.a", f"{group}.{inside}=mine.b"
    plain, own = f"{group}=plain", f"{group}=own"
    jobs = [[option, target] for option in (plain, own) for target in (one, other)]
    assert drop_target_from_builtin_jobs(jobs) == [[plain], [own, one], [own, other]]
    # Without a choice between options it may stand beside any.
    assert drop_target_from_builtin_jobs(jobs[:2]) == jobs[:2]
    with pytest.raises(ValueError, match=f"replace each of {group}=a,b; write {group}=a,b,mine.a"):
        drop_target_from_builtin_jobs([[f"{group}=a", one], [f"{group}=b", one]])


def settings(option: Path) -> set[str]:
    return {str(key) for key in OmegaConf.load(option) if not str(key).startswith("_")}


@pytest.mark.parametrize("group", sorted(path.parent.name for path in CONF.glob("*/none.yaml")))
def test_none_takes_the_settings_of_the_others(group):
    none = CONF / group / "none.yaml"
    if "nothing" in none.read_text():
        assert settings(none) >= {
            key for one in none.parent.glob("*.yaml") for key in settings(one)
        }


def test_a_search_gives_a_target_to_all(cli, here):
    given = "strategy=local_sgd,own", "strategy._target_=mine.method", "hydra/sweeper=optuna"
    assert "search over strategy=own alone" in cli("-m", *QUICK, *given).refused


@pytest.mark.extended
@pytest.mark.parametrize("given", ["K=0,-1", "strategy=local_sgd,foo", "foo=1,2"])
def test_a_sweep_in_which_nothing_began_leaves_nothing(cli, here, given):
    outcome = cli("-m", *QUICK, given)
    assert outcome.code == 2 and " -> " not in outcome.out and "Traceback" not in outcome.err
    assert list(here.iterdir()) == []


@pytest.mark.extended
def test_a_bug_in_one_job_spares_the_others(cli, here, monkeypatch):
    def buggy(sim, state, _advance=single_round.run_single_round):
        if len(sim.clients) == 2:
            raise RuntimeError("a bug")
        return _advance(sim, state)

    monkeypatch.setattr(single_round, "run_single_round", buggy)
    outcome = cli("-m", *QUICK, "K=2,3,0")
    assert outcome.code == 1
    assert "Traceback" in outcome.err and "RuntimeError: a bug" in outcome.err
    assert [row["K"] for row in table_of(sweep_folder(here))] == ["3"]


def test_runs_are_in_the_order_of_their_numbers(tmp_path):
    for number in (10, 9, 0):
        finished_run(tmp_path / str(number), f"K={number}")
    assert [run.label for run in read_runs([tmp_path])] == ["0", "9", "10"]


def test_a_key_that_only_some_runs_were_told_has_its_default_in_the_others(tmp_path):
    finished_run(tmp_path / "a", "strategy=vrl_sgd", "model.hidden=[128]")
    finished_run(tmp_path / "b", "partition.alpha=5")
    first, second = tabulate_runs(read_runs([tmp_path]))
    assert (first["strategy"], second["strategy"]) == ("vrl_sgd", "local_sgd")
    assert (first["partition.alpha"], second["partition.alpha"]) == ("0.1", "5")
    assert first["model.hidden"] == second["model.hidden"] == "[128]"


def test_labels_name_what_differs(tmp_path):
    for number, alpha in enumerate((1, 2)):
        finished_run(tmp_path / str(number), "K=4", f"partition.alpha={alpha}")
    assert [one.label for one in group_runs(read_runs([tmp_path]))] == ["alpha=1", "alpha=2"]
    finished_run(tmp_path / "2", "K=4", "partition.alpha=1")
    labels = [one.label for one in group_runs(read_runs([tmp_path]))]
    assert labels == ["alpha=1  repeat=1", "alpha=2  repeat=1", "alpha=1  repeat=2"]


@pytest.mark.extended
def test_report_over_several_folders(tmp_path, capsys):
    one = finished_run(tmp_path / "sweep/0", "K=2", loss=0.123456789)
    two = finished_run(tmp_path / "single", "K=3")
    report([str(one.parent), str(two), "--out", str(tmp_path / "out")])
    table = table_of(tmp_path / "out")
    assert [row["run"] for row in table] == ["single", "sweep/0"]
    assert table[1]["train_loss"] == "0.123456789"
    assert "2 runs" in capsys.readouterr().out
    kinds = ("csv", "md", "tex")
    written = {
        ".report.json",
        "curves.png",
        *(f"{table}.{k}" for table in ("summary", "groups") for k in kinds),
    }
    # One key differs, and without a test set there is no accuracy to reach.
    assert {path.name for path in (tmp_path / "out").iterdir()} == written


@pytest.mark.extended
def test_report_command_on_a_folder_without_runs(shell, here):
    outcome = shell(str(here / "nothing"), "--out", "new", command="fedlocal-report")
    assert "no finished run in" in outcome.refused and "nothing" in outcome.refused
    assert list(here.iterdir()) == []


@pytest.mark.extended
def test_another_clock_gives_the_seconds_of_a_run_under_it(cli, here):
    law = ("clock=pareto", "clock.spread=0.5", "clock.seconds_per_step=[0.01,0.02]")
    other = ("clock.latency_seconds=0.2", "clock.bandwidth_bytes=1000")
    for name, settings in (("kept", law), ("wanted", law + other)):
        assert cli(*QUICK, *settings, f"hydra.run.dir={name}").code == 0
    report(["kept", "--latency", "200ms", "--bandwidth", "8kbit", "--out", "out"])
    wanted = json.loads((here / "wanted/summary.json").read_text())["sim_seconds"]
    kept = json.loads((here / "kept/summary.json").read_text())["sim_seconds"]
    assert float(table_of(here / "out")[0]["sim_seconds"]) == pytest.approx(wanted, rel=1e-14)
    assert wanted > 2 * kept


@pytest.mark.extended
def test_settings_of_hydra_may_refer_to_the_job(cli, here):
    references = "+hydra.job.env_set.JOB=${hydra.job.num}", "hydra.sweep.subdir=job${hydra.job.num}"
    outcome = cli("-m", *QUICK, "seed=0,1", "hydra.sweep.dir=s", *references)
    assert outcome.code == 0, outcome.err
    assert sorted(path.parent.name for path in here.glob("s/*/summary.json")) == ["job0", "job1"]
    assert cli("resume=s").out.count("(finished before)") == 2
