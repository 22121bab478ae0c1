"""A sweep is edited: its lists grow, and its code and its YAML files change."""

import json
import sys
from pathlib import Path

import pandas as pd
import pytest

import fedlocal
from fedlocal.jobs.provenance import load_origin
from fedlocal.jobs.run import format_config_label
from fedlocal.report.command import main as report
from fedlocal.settings.compose import compose
from fedlocal.utils.files.folder_lock import lock_folder

pytestmark = pytest.mark.extended

SMALL = ("model=logistic", "K=2", "H=1", "rounds=1", "device=cpu")
SWEEP = ("-m", *SMALL, "hydra.sweep.dir=s")
MINE = """
import fedlocal
import torch
from fedlocal.slots.compress import TopK

class Mine(fedlocal.Method):
    def aggregate(self, server, replies):
        super().aggregate(server, [*replies][:1])

class Sparse(TopK):
    pass

class Broken(fedlocal.Method):
    def train(self, client, message):
        assert self.lr != 0.2
        return super().train(client, message)

def net(input_shape: OnlyForTypeCheckers, num_outputs, width: int = 2) -> OnlyForTypeCheckers:
    return torch.nn.Sequential(
        torch.nn.Flatten(), torch.nn.Linear(64, width), torch.nn.Linear(width, num_outputs)
    )

def zero(outputs, targets):
    return 0.0
"""


@pytest.fixture
def edit(here, monkeypatch):
    """Write mine.py, and return a function that changes it as if between two processes."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (file := here / "mine.py").write_text(MINE)

    def change(old="[:1]", new="[:2]"):
        file.write_text(file.read_text().replace(old, new))
        sys.modules.pop("mine", None)

    return change


def write_experiment(text, name="e"):
    Path("conf/experiment").mkdir(parents=True, exist_ok=True)
    Path(f"conf/experiment/{name}.yaml").write_text(f"# @package _global_\n{text}\n")
    return "hydra.searchpath=[file://conf]", f"experiment={name}"


def read_runs(*keys):
    paths = sorted(Path("s").glob("[0-9]*/summary.json"))
    summaries = (json.loads(path.read_text()) for path in paths)
    return [tuple((one | one["config"] | one["choices"])[key] for key in keys) for one in summaries]


def read_times():
    return {path: path.stat().st_mtime_ns for path in Path("s").glob("[0-9]*/metrics.csv")}


def test_a_resume_adds_to_the_lists_and_computes_what_is_missing(cli):
    assert "(2 of 2)" in cli(*SWEEP, "seed=0,1", "strategy=fedavg").out
    before = read_times()
    outcome = cli("resume=s", "seed=1,2", "strategy=vrl_sgd")
    assert outcome.code == 0 and before.items() <= read_times().items()
    assert "(3 of 6, " in outcome.out and "(6 of 6)" in outcome.out
    found = sorted(read_runs("strategy", "seed"))
    assert found == [(name, seed) for name in ("fedavg", "vrl_sgd") for seed in (0, 1, 2)]
    again = cli("resume=s").out
    assert "6 of 6 runs are in" in again and again.count("(finished before)") == 1


def test_a_resume_writes_the_report_only_if_it_has_changed(cli):
    def is_drawn_by(*arguments):
        before = Path("s/curves.png").stat().st_ino
        assert cli("resume=s", *arguments).code == 0
        return Path("s/curves.png").stat().st_ino != before

    assert cli(*SWEEP, "seed=0,1").code == 0
    assert not is_drawn_by() and not is_drawn_by("seed=1")
    assert is_drawn_by("seed=2")
    Path("s/groups.md").unlink()
    assert is_drawn_by()
    report(["s", "--percent"])
    assert is_drawn_by() and len(pd.read_csv("s/summary.csv")) == 3
    assert is_drawn_by("without.seed=0") and len(pd.read_csv("s/summary.csv")) == 2


def test_an_added_job_is_named_by_what_tells_it_from_the_stored_runs(cli):
    assert cli(*SWEEP, "seed=0").code == 0
    assert "\nseed=1  " in cli("resume=s", "seed=1").out


def test_an_edit_stops_the_sweep_and_only_its_jobs_run_again(cli, edit):
    assert cli(*SWEEP, "strategy=fedavg,mine.Mine", "seed=0").code == 0
    before, results = read_times(), read_runs("params_sha256")
    edit()
    assert "s/1 holds a run of other code: mine.py" in cli("resume=s", "seed=0,1").refused
    assert read_times() == before
    assert cli("resume=s", "checkpoint.rerun_stale=true").code == 0
    (kept, new), path = read_runs("params_sha256"), Path("s/0/metrics.csv")
    assert (kept, read_times()[path]) == (results[0], before[path]) and new != results[1]
    assert Path("s/.stale/1-1/summary.json").is_file() and len(pd.read_csv("s/summary.csv")) == 2
    edit("[:2]", "[:3]")
    assert "other code" in cli("resume=s").refused


def test_a_rerun_covers_the_values_of_earlier_commands(cli, edit):
    assert cli(*SWEEP, "strategy=mine.Mine", "lr=0.1,0.05").code == 0
    assert cli("resume=s", "strategy=fedavg").code == 0
    before = read_runs("params_sha256")
    edit()
    assert cli("resume=s", "lr=0.05", "checkpoint.rerun_stale=true").code == 0
    is_same = [old == new for old, new in zip(before, read_runs("params_sha256"), strict=True)]
    assert is_same == [False, False, True, True] and "code" not in pd.read_csv("s/summary.csv")


def test_a_method_that_does_not_use_the_edited_file_has_no_version(cli, edit):
    assert cli(*SWEEP, "strategy=fedavg,mine.Mine", "seed=0").code == 0
    edit()
    assert cli(*SWEEP[:-1], "strategy=fedavg,mine.Mine", "seed=1", "hydra.sweep.dir=t").code == 0
    report(["s", "t", "--out", "both"])
    groups = pd.read_csv("both/groups.csv")
    assert [*groups["n"]] == [2, 1, 1] and [*groups["code"].isna()] == [True, False, False]


def test_an_edit_that_changes_the_data_is_not_harmless(cli, edit):
    edit("def zero", "def data():\n    return torch.eye(8), torch.arange(8) % 2\n\ndef zero")
    assert cli(*SWEEP, "dataset=mine.data", "partition=iid").code == 0
    edit("eye(8)", "eye(8) * 2")
    outcome = cli("resume=s", "checkpoint.strict=false")
    assert outcome.code == 2 and "not harmless; give checkpoint.rerun_stale=true" in outcome.err
    assert cli("resume=s", "checkpoint.rerun_stale=true").code == 0


def test_a_harmless_edit_is_remembered_and_the_setting_is_not(cli, edit):
    assert cli(*SWEEP, "strategy=mine.Mine", "seed=0").code == 0
    edit("return 0.0", "return 1.0")
    assert cli("resume=s", "seed=0,1", "checkpoint.strict=false").code == 0
    assert cli("resume=s").code == 0 and len(pd.read_csv("s/groups.csv")) == 1
    edit()
    assert "jobs 0, 1 in s" in cli("resume=s").refused
    assert "other code" in cli("resume=s/1", "rounds=2").refused


def test_a_single_stale_run_is_computed_again(cli, edit):
    assert cli(*SMALL, "strategy=mine.Mine", "hydra.run.dir=run").code == 0
    edit()
    assert "finished before" not in cli("resume=run", "checkpoint.rerun_stale=true").out
    assert all(Path(one, "summary.json").is_file() for one in ("run", ".stale/run-1"))


@pytest.mark.parametrize("longer", [["resume=s"], [*SWEEP, "rate=cosine"]])
def test_a_longer_job_with_a_schedule_is_a_new_job(cli, summary, longer):
    assert cli(*SWEEP, "rate=cosine").code == 0 and cli(*longer, "rounds=3").code == 0
    whole = summary(*SMALL, "rate=cosine", "rounds=3")["params_sha256"]
    assert [rounds for (rounds,) in read_runs("round")] == [1, 3]
    assert read_runs("params_sha256")[1] == (whole,)


def test_a_resume_needs_no_file_of_the_users(cli, summary):
    given = *write_experiment("lr: 0.3"), *SMALL
    whole = summary(*given, "rounds=2", name="whole")
    summary(*given)
    write_experiment("lr: 0.5")
    assert "lr: 0.3 -> 0.5" in cli(*given, "hydra.run.dir=run").err
    Path("conf/experiment/e.yaml").unlink()
    assert cli("resume=run", "rounds=2").code == 0
    assert json.loads(Path("run/summary.json").read_text())["test_loss"] == whole["test_loss"]


def test_started_jobs_keep_their_settings_unless_the_command_is_repeated(cli):
    given = *SWEEP, *write_experiment("lr: 0.3")
    assert cli(*given, "seed=0").code == 0
    write_experiment("lr: 0.5")
    said = cli("resume=s", "seed=0,1", "rounds=2", "without.rounds=1").out
    assert "experiment/e.yaml has changed (lr: 0.3 -> 0.5" in said and "hydra.sweep.dir=" in said
    assert read_runs("seed", "lr", "round")[:2] == [(0, 0.3, 2), (1, 0.5, 2)]
    assert cli(*given, "seed=0,1", "rounds=2").code == 0
    assert pd.read_csv("s/groups.csv").n.tolist() == [2]
    assert {run.get_setting("lr") for run in fedlocal.read_runs([Path("s")])} == {"0.5"}


def test_a_changed_variable_of_the_environment_makes_another_job(cli, monkeypatch):
    given = *SWEEP, *write_experiment("lr: ${oc.decode:${oc.env:RATE}}")
    for rate, command in (("0.3", given), ("0.5", ["resume=s"]), ("0.5", given)):
        monkeypatch.setenv("RATE", rate)
        assert cli(*command).code == 0
    assert read_runs("lr") == [(0.3,), (0.5,)]


def test_a_failed_job_reads_the_repaired_file_and_chdir_keeps_the_report(cli, edit):
    given = *write_experiment("per_strategy: {mine.Broken: {lr: 0.2}}"), "hydra.job.chdir=true"
    assert cli(*SWEEP, *given, "strategy=fedavg,mine.Broken").code == 1
    assert Path("s/summary.csv").is_file() and "job 1" in Path("s/failed.txt").read_text()
    write_experiment("per_strategy: {mine.Broken: {lr: 0.3}}")
    assert cli("resume=s").code == 0 and load_origin(Path("s/1")).config["lr"] == 0.3


def test_a_second_sweep_in_the_folder_is_refused(cli):
    Path("s").mkdir()
    with lock_folder(Path("s")):
        assert "s is in use by process" in cli(*SWEEP).refused


def test_an_ignored_grid_and_an_empty_sweep_are_refused(cli):
    write_experiment("hydra: {sweeper: {params: {lr: '0.1,0.2'}}}", "a")
    path, _ = write_experiment("hydra: {sweeper: {params: {lr: '0.3,0.4'}}}", "b")
    assert "experiment=a has its own grid of lr" in cli(*SWEEP, path, "experiment=a,b").refused
    assert "the sweep has no job" in cli(*SWEEP, path, "experiment=glob(none_*)").refused


def test_any_group_takes_a_class_or_function(summary, edit):
    short = "model=mine.net model.width=3 uplink=mine.Sparse uplink.compressor.ratio=0.5"
    long = (
        "model=own model._target_=mine.net +model.width=3 uplink.error_feedback=null"
        " uplink.compressor._target_=mine.Sparse +uplink.compressor.ratio=0.5"
    )
    first = summary(*SMALL[1:], *short.split(), "metrics=[top_k,mine.zero]")
    assert first["params_sha256"] == summary(*SMALL[1:], *long.split())["params_sha256"]
    assert first["test_zero"] == 0 and first["choices"]["model"] == "mine.net"


def test_a_label_depends_only_on_the_settings(here):
    def label(line):
        return format_config_label(compose(f"tracking=tensorboard {line}"))

    same = "strategy=fedavg H=5 partition.seed=${seed}"
    from_file = " ".join(write_experiment("H: 5\nlr: 0.1\npartition:\n  seed: ${seed}"))
    labels = {label(same), label(f"seed=3 {same}"), label(f"{from_file} strategy=fedavg seed=4")}
    assert labels == {"strategy=fedavg H=5 partition.seed=0"}
    assert label("strategy=vrl_sgd H=5") == "strategy=vrl_sgd H=5"
    first, second = (label(f"+note={'x' * 200}{end}") for end in "ab")
    assert first != second and len(first) == 128


@pytest.mark.parametrize(
    ("call", "value"),
    [
        ("ceil_div:100,0.25", 400),
        ("floor_div:3,0.1", 30),
        ("ceil_div:7,2", 4),
        ("floor_div:7,2", 3),
    ],
)
def test_division_by_a_fraction(call, value):
    assert repr(compose(f"'+x=\"${{{call}}}\"'").cfg.x) == repr(value)


def test_a_missing_brace_names_its_key(cli):
    assert "batch_size" in cli(*write_experiment("batch_size: ${K")).refused
