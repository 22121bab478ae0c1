"""A report shows what the plan of a sweep consists of, and marks what has no result."""

import shutil
from pathlib import Path

import pytest

from fedlocal.report import folder as report_folder
from fedlocal.report import write
from fedlocal.report.command import main as report
from fedlocal.report.plan import Block
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells
from tests.support.report.plans import HandMadeSweep, read_columns
from tests.support.run_folders import digests

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

GOOD, POOR = (0.5, 0.8, 0.9), (0.1, 0.2, 0.3)
RUN = ("dataset=synthetic", "model=logistic", "K=2", "rounds=2")


@pytest.fixture
def sweep(here):
    return HandMadeSweep(here / "s")


def read_groups(sweep, keys, *options):
    report([sweep.save(), *options])
    return read_columns("s/groups.csv", keys)


def refuse(capsys, *arguments):
    with pytest.raises(SystemExit, match="2"):
        report([*arguments])
    return capsys.readouterr().err.splitlines()[-1]


def test_only_the_final_and_the_kept_runs_are_shown(sweep):
    sweep.plan.kept.append(sweep.add_job("strategy=kept"))
    sweep.add_job("strategy=removed")
    sweep.add_cell("strategy=a", GOOD, GOOD)
    (sweep.folder / str(sweep.add_job("strategy=named"))).rename("s/mine")
    assert read_groups(sweep, "strategy n") == ["kept,1", "a,2", "named,1"]


def test_every_cell_is_in_every_table(sweep, capsys):
    sweep.add_cell("strategy=a H=1", GOOD, GOOD)
    sweep.add_cell("strategy=a H=2", GOOD, None)
    sweep.add_cell("strategy=b H=1", None, None)
    sweep.add_cell("strategy=b H=2", None)
    Path("s/failed.txt").write_text("2 in job 3 (seed=1): no\n")
    Path("s/4").mkdir()
    Path("s/4/error.txt").write_text("no\n")
    options = "--table", "t.md", "--columns", "test_accuracy", "--across", "H", "--html"
    assert read_groups(sweep, "strategy H n test_accuracy caveats", *options) == [
        "a,1,2,0.9,",
        "a,2,1,0.9,missing_run failed",
        "b,1,0,,failed unfinished",
        "b,2,0,,unfinished",
    ]
    assert cells(Path("t.md"))[1:] == [["a", "0.9", "0.9 ‖⊗"], ["b", "- ⊗○", "- ○"]]
    note = "No result (⊗) for job 3 (strategy=a H=2), job 4 (strategy=b H=1)"
    texts = [Path(name).read_text() for name in ("s/groups.md", "s/report.html")]
    capsys.readouterr()
    report(["s"])
    for text in (*texts, capsys.readouterr().out):
        assert note in text and "⊗○" in text and "⊗: a job failed" in text
    assert r"\otimes" in Path("s/groups.tex").read_text()
    report(["s", "--only", "seed=0", "--only", "H=2", "--out", "o"])
    assert read_columns("o/groups.csv", "strategy caveats") == ["a,", "b,unfinished"]


def test_an_empty_row_gets_the_settings_that_tell_it_apart(sweep):
    sweep.add_cell("strategy=a", GOOD)
    sweep.add_cell("strategy=a clock.latency_seconds=20ms", None)
    sweep.add_cell("strategy=a K=8", GOOD)
    assert read_groups(sweep, "K clock.latency_seconds n") == ["4,0.05,1", "8,0.05,1", "4,0.02,0"]


def test_a_cell_without_a_choice_has_a_row(sweep):
    sweep.add_tuned_cell("strategy=a", {0.1: POOR, 0.3: GOOD}, {0.1: POOR, 0.3: GOOD})
    sweep.add_tuned_cell("strategy=b", {0.1: POOR, 0.3: None}, {0.1: POOR})
    assert read_groups(sweep, "strategy lr caveats") == ["a,0.3,grid_edge", "b,,no_choice"]


def test_a_missing_candidate_marks_the_row_of_the_best_one(sweep):
    for lr, curve in (0.1, POOR), (0.2, GOOD), (0.3, None):
        sweep.add_cell(f"strategy=a lr={lr}", curve)
    assert read_groups(sweep, "lr caveats", "--best", "lr") == ["0.2,grid_edge unfinished"]


def test_a_kept_run_is_never_pooled_with_other_values(sweep):
    sweep.add_tuned_cell("strategy=a", {0.1: POOR, 0.3: GOOD}, {0.3: GOOD})
    sweep.plan.kept.append(sweep.add_job("strategy=b lr=0.1"))
    assert read_groups(sweep, "strategy lr caveats") == ["a,0.3,grid_edge", "b,0.1,"]
    sweep.plan.kept.append(sweep.add_job("strategy=a lr=0.1 seed=5"))
    assert read_groups(sweep, "strategy lr n") == ["a,0.3,1", "b,0.1,1", "a,0.1,1"]


@pytest.mark.parametrize("is_tuned", [False, True])
def test_a_run_that_was_extended_alone_is_not_the_result_of_its_job(sweep, is_tuned):
    for name in "ab":
        if is_tuned:
            cell = sweep.add_tuned_cell(
                f"strategy={name} steps=60", {0.1: POOR, 1: GOOD}, {1: GOOD}
            )
        else:
            cell = sweep.add_cell(f"strategy={name} steps=60", GOOD)
    sweep.plan.jobs[cell.final_runs[0]].overrides[1] = cell.overrides[1] = "steps=30"
    shown = ["a,60,1", *["b,60,1"] * (not is_tuned), "b,30,0"]
    assert read_groups(sweep, "strategy steps n") == shown


def test_the_length_of_one_strategy_is_that_of_its_job(sweep):
    cell = sweep.add_cell("strategy=a rounds=3", GOOD)
    sweep.plan.jobs[0].overrides[1] = cell.overrides[1] = "+per_strategy.a.rounds=3"
    assert read_groups(sweep, "rounds n caveats") == ["3,1,"]


def test_a_run_that_waits_for_its_extension_does_not_repeat_its_copy(sweep):
    sweep.add_cell("steps=30", GOOD)
    longer = sweep.add_cell("steps=30", GOOD)
    sweep.plan.jobs[1].overrides[0] = longer.overrides[0] = "steps=60"
    for number in "01":
        amended(sweep.folder / number, params_sha256="same")
    assert read_groups(sweep, "steps n caveats") == ["30,1,", "60,0,unfinished"]


def test_defaults_count_as_stated(sweep):
    sweep.plan.blocks = [Block({"strategy.gain": [None, "0"], "H": [None, "5"]})]
    numbers = sweep.add_cell("strategy=a", GOOD).final_runs
    numbers.append(sweep.add_job("strategy=a strategy.gain=0.2 seed=1"))
    sweep.add_cell("strategy=a strategy.gain=0", GOOD, GOOD)
    sweep.plan.jobs[0].defaults = {"strategy.gain": 0.2}
    assert read_groups(sweep, "strategy.gain H n") == ["0.2,10,2", "0,10,2"]
    report(["s", "--only", "strategy.gain=0.2", "--latency", "1ms", "--out", "o"])
    assert read_columns("o/groups.csv", "strategy.gain n") == ["0.2,2"]


def test_a_tuned_default_keeps_its_choice(sweep):
    cell = sweep.add_tuned_cell("strategy=a", {0.01: POOR, 0.1: GOOD}, {0.1: GOOD})
    amended(sweep.folder / str(cell.final_runs[0]), overrides=["strategy=a"])
    assert read_groups(sweep, "lr caveats") == ["0.1,grid_edge"]


def test_a_later_target_ranks_runs_that_went_on(sweep, capsys):
    sweep.add_cell("strategy=a", (0.5, 0.6, 0.99))
    sweep.add_cell("strategy=b", (0.5, 0.8, 0.9))
    sweep.plan.target = {"target": 0.3, "metric": "test_loss"}
    assert read_groups(sweep, "test_accuracy") == ["0.99", "0.9"]
    assert read_columns("s/target.csv", "target rounds") == ["0.3,3", "0.3,2"]
    assert "Fastest: b" in capsys.readouterr().out


def test_lengths_stay_apart_although_their_runs_stopped_at_a_goal(sweep):
    goal = "goal.metric=test_accuracy goal.target=0.8 goal.stop=true"
    for steps, lr in (30, 0.1), (60, 0.3):
        curves = {0.1: POOR, 0.3: POOR} | {lr: GOOD}
        cell = sweep.add_tuned_cell(f"steps={steps} {goal}", curves, {lr: GOOD})
        amended(sweep.folder / str(cell.final_runs[0]), rounds_to_target=2)
    assert read_groups(sweep, "steps lr n") == ["30,0.1,1", "60,0.3,1"]
    assert Path("s/chosen_values.md").exists()


@pytest.mark.parametrize("option", ["--only strategy=a", "--at rounds=2", "--last 2"])
def test_another_view_never_replaces_the_full_report(sweep, capsys, option):
    sweep.add_cell("strategy=a", GOOD)
    sweep.add_cell("strategy=b", POOR)
    report([sweep.save()])
    before = digests(sweep.folder)
    report(["s", *option.split()])
    assert Path(f"s-{option[2:].replace(' ', '-')}/groups.md").exists()
    for place in ("--out", "s"), ("--table", "s/groups.md"):
        assert "keeps the full report" in refuse(capsys, "s", *option.split(), *place)
    assert digests(sweep.folder) == before


@pytest.mark.parametrize(
    "options", ["--table t.txt", "--table no/t.md", "--table t.md --figure f.png --y nothing"]
)
def test_a_refused_file_leaves_all_earlier_ones(sweep, here, capsys, options):
    sweep.add_cell("strategy=a", GOOD)
    report([sweep.save(), "--table", "t.md"])
    sweep.add_cell("strategy=b", POOR)
    sweep.save()
    before = digests(here)
    refuse(capsys, "s", *options.split())
    assert digests(here) == before


def test_a_failed_replacement_leaves_no_new_table(sweep, capsys, monkeypatch):
    sweep.add_cell("strategy=a", GOOD)
    report([sweep.save()])
    sweep.add_cell("strategy=added", POOR)
    replaced = []

    def replace_some(source, target):
        if len(replaced) == 8:
            raise PermissionError(f"{target} is open")
        replaced.append(source.replace(target))

    monkeypatch.setattr(report_folder, "replace_file", replace_some)
    assert "is open" in refuse(capsys, sweep.save())
    assert not any("added" in file.read_text() for file in Path("s").glob("[gst]*.*"))


@pytest.mark.parametrize(("error", "code"), [(OSError("disk full"), 2), (KeyError("bug"), 1)])
def test_a_sweep_fails_if_its_report_does(cli, monkeypatch, error, code):
    def fail(*_):
        raise error

    monkeypatch.setattr(write, "draw_training_curves", fail)
    outcome = cli("-m", *RUN, "seed=0", "hydra.sweep.dir=s")
    assert outcome.code == code and "the report of s is not written" in outcome.err
    assert not Path("s/groups.md").exists()


def test_a_stale_run_is_judged_by_the_code_of_its_own_project(cli, here, monkeypatch):
    code = "import fedlocal\n\nclass Mine(fedlocal.Method):\n    gain = {}\n"
    Path("first").mkdir()
    Path("first/mine.py").write_text(code.format(1))
    monkeypatch.chdir("first")
    assert cli("-m", *RUN, "strategy=fedavg,mine.Mine", "hydra.sweep.dir=s").code == 0
    monkeypatch.chdir(here)
    shutil.copytree("first", "copy")
    for edited, other in ("copy", "first"), ("first", "copy"):
        Path(edited, "mine.py").write_text(code.format("2\nraise SystemExit"))
        Path(other, "mine.py").write_text(code.format(1))
        for project, caveats in (edited, ["", "stale"]), (other, ["", ""]):
            report([f"{project}/s"])
            assert read_columns(f"{project}/s/groups.csv", "caveats") == caveats
        assert "checkpoint.rerun" in Path(edited, "s/groups.md").read_text()
