"""What released states stored opens, and continues to the same numbers or is refused."""

import json
import shutil
import tomllib
from pathlib import Path

import pandas as pd
import pytest
import torch
from packaging.version import Version

import fedlocal
from fedlocal import load_ledger
from fedlocal.jobs.provenance import load_origin
from fedlocal.migrations import FORMAT
from fedlocal.report.command import main as report
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from partitions import storage
from tests.released.stored import (
    DATA_RUNS,
    ENDS,
    EXACT_ENDS,
    SIMULATE,
    end_of,
    write_files,
)
from tests.support.large_cohorts import as_if_large
from tests.support.released import find_stored, list_stored, read_batch_order
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import (
    digests,
)


def read_version(state: str) -> Version:
    return Version(load_origin(find_stored(f"{state}/folders/finished")).versions["fedlocal"])


# The oldest is first.
STATES = sorted(
    (name.removesuffix("/folders") for name in list_stored("folders")), key=read_version
)


def list_states_with(run: str) -> list[str]:
    return [state for state in STATES if find_stored(f"{state}/folders/{run}").exists()]


def make_case(*values, id: str, is_slow: bool):
    return pytest.param(*values, id=id, marks=[pytest.mark.slow] * is_slow)


def use_oldest_and_newest(run: str):
    """Give `stored` the states that have a run; slow are all but the oldest and the newest."""
    states = list_states_with(run)
    cases = [make_case(one, id=one, is_slow=one in states[1:-1]) for one in states]
    return pytest.mark.parametrize("stored", cases, indirect=True)


def use_oldest(run: str):
    """Give `stored` the states that have a run; slow are all but the oldest."""
    states = list_states_with(run)
    cases = [make_case(one, id=one, is_slow=one != states[0]) for one in states]
    return pytest.mark.parametrize("stored", cases, indirect=True)


# Runs that reach code or have stored states that the oldest of their kind do not.
LATER_RUNS = {
    "78d0e80": "instructions",
    "ffc7e1d": (
        "byte_tokens characters_start chinese_reviews class_lists client_adam instructions"
        " json_lines_as_text method_states streamed structured_batches tokens tokens_start traced"
    ),
    "20b5654": "compressed_drift unequal_copies",
    "8fb1f4b": "compressed_drift method_objects method_states redundancy regions unequal_rounds",
    "4d47457": "extensions method_objects method_states redundancy regions streamed traced",
}
OTHER_DATA = "it follows a superseded rule: its files were parsed differently"
TIES = "because of a superseded rule (topk_ties)"
# The cause for each run that cannot continue. All runs of the latest release can.
REFUSED = {
    "409c62e/folders/unfinished/chinese_reviews": OTHER_DATA,
    "409c62e/folders/unfinished/class_lists": OTHER_DATA,
    "5e9bdec/folders/unfinished/error_feedback_partial": TIES,
    "409c62e/folders/unfinished/error_feedback_partial": TIES,
    "78d0e80/folders/unfinished/error_feedback_partial": TIES,
    "ffc7e1d/folders/unfinished/unequal_copies": "the batches of clients with copies had no cap",
}


def list_unfinished_cases():
    """Yield the unfinished runs. The oldest of a kind needs the most migration."""
    for name in list_stored("folders/unfinished/*"):
        run = find_stored(name)
        state = name.partition("/")[0]
        oldest = list_states_with(f"unfinished/{run.name}")[0]
        is_kept = state == oldest or run.name in LATER_RUNS.get(state, "").split()
        # test_deployments.py resumes the run on the engine.
        if name not in REFUSED and run.name != "engine":
            yield make_case(run, id=f"{state}-{run.name}", is_slow=not is_kept)


def list_data_cases():
    """Yield the runs on files. Slow are all but those of the two oldest and the newest release."""
    for data in DATA_RUNS:
        states = list_states_with(f"data/{data}")
        for state in states:
            yield make_case(state, data, id=f"{state}-{data}", is_slow=state in states[2:-1])


@pytest.fixture(params=STATES)
def stored(request, here):
    """A copy of what one of the states stored, in the folder where commands are given."""
    shutil.copytree(find_stored(f"{request.param}/folders"), here, dirs_exist_ok=True)
    return here


@pytest.fixture
def batch_order(request):
    """The default order of batches in the state of `stored`."""
    return read_batch_order(request.node.callspec.params["stored"])


def expected(here: Path, strategy: str):
    """The end of a run of that state. On another processor its own code rounds otherwise: by 8e-12
    after 40 rounds in float64, and by 2e-7 in the float32 of the runs on files."""
    ends = json.loads((here / "ends.json").read_text())[strategy]
    return pytest.approx(ends, rel=1e-6 if strategy in DATA_RUNS else 1e-10)


@pytest.mark.extended
def test_an_interrupted_run_goes_on(stored, cli):
    outcome = cli("resume=interrupted")
    assert outcome.code == 0 and "was started with fedlocal 0." in outcome.err
    assert end_of(stored / "interrupted") == expected(stored, "scaffold")
    # It is one of today's from here on.
    assert "was started" not in cli("resume=interrupted").err


@pytest.mark.extended
@pytest.mark.parametrize("run", [*list_unfinished_cases()])
def test_a_run_resumes_with_its_states_and_data(here, cli, run):
    if run.name == "instructions":
        pytest.importorskip("peft")
        # Transformers 4 lacks the class of the stored tokenizer.
        pytest.importorskip("transformers", minversion="5")
    folders, name = run.parents[1], f"unfinished/{run.name}"
    shutil.copytree(run, here / name)
    shutil.copytree(folders / "text", here / "text")
    outcome = cli(f"resume={name}")
    assert outcome.code == 0, outcome.err
    then = json.loads((folders / "ends.json").read_text())[name]
    # A run without a test set has no test metrics.
    ends = {key: then[key] and pytest.approx(then[key], rel=1e-10) for key in ENDS}
    if run.name == "method_own_models":
        # The eight classes that a client lacks have equal weights, so the processor's rounding
        # picks among them. The test loss covers the same logits.
        del ends["test_accuracy"]
    assert end_of(here / name, tuple(ends)) == ends
    assert end_of(here / name, EXACT_ENDS) == {key: then[key] for key in EXACT_ENDS}
    # A run that started again would end alike, but with other wall times in its first rounds.
    first, now = (pd.read_csv(folder / "metrics.csv", nrows=2) for folder in (run, here / name))
    assert now.wall_seconds.tolist() == first.wall_seconds.tolist()


@pytest.mark.extended
@pytest.mark.parametrize("name", REFUSED)
def test_a_run_of_a_superseded_rule_is_refused_with_its_cause_and_remedies(here, cli, name):
    shutil.copytree(find_stored(name), here / "run")
    shutil.copytree(find_stored(name).parents[1] / "text", here / "text")
    before = digests(here / "run")
    outcome = cli("resume=run")
    assert outcome.code == 2 and REFUSED[name] in outcome.err
    assert f"(commit {name[:7]})" in outcome.err and "model.initial_weights" in outcome.err
    assert digests(here / "run") == before


@pytest.mark.extended
def test_a_run_of_0_8_continues_with_its_drift_rate_as_a_stated_setting(here, cli):
    run = find_stored("ffc7e1d/folders/unfinished/compressed_drift")
    shutil.copytree(run, here / "old")
    assert "weights=uniform strategy.drift_rate=1.0" in cli("resume=old", "rounds=15").out
    assert cli("resume=old", "rounds=16").code == 0
    overrides = *load_origin(run).overrides, "batch_order=round", "strategy.weights=uniform"
    assert cli(*overrides, "strategy.drift_rate=1", "hydra.run.dir=stated").code == 0
    assert cli(*overrides, "hydra.run.dir=new").code == 0
    old, stated, new = (end_of(here / name) for name in ("old", "stated", "new"))
    assert old == pytest.approx(stated, rel=1e-10) and old != pytest.approx(new, rel=1e-3)


@pytest.mark.extended
def test_a_large_run_with_regions_resumes_with_a_row_for_each_region(here, cli):
    run = find_stored("5e9bdec/folders/unfinished/regions")
    with as_if_large():
        test_a_run_resumes_with_its_states_and_data(here, cli, run)
    saved = load_checkpoint(here / "unfinished/regions/checkpoint", torch.device("cpu"))
    assert len(saved.progress.state.server.anchor.distinct) == 2


@pytest.mark.extended
@use_oldest("sweep")
def test_a_sweep_goes_on(stored, cli):
    before = digests(stored / "sweep/0")
    assert cli("resume=sweep").code == 0 and not (stored / "sweep/failed.txt").exists()
    assert end_of(stored / "sweep/1") == expected(stored, "vrl_sgd")
    assert digests(stored / "sweep/0") == before


@pytest.mark.extended
@use_oldest_and_newest("finished")
def test_looking_at_a_run_changes_no_byte(stored, cli, monkeypatch, capsys):
    before = digests(stored)
    assert "(finished before)" in cli("resume=finished").out
    assert "holds another run: " in cli("hydra.run.dir=interrupted", "lr=0.7").refused
    assert load_origin(stored / "finished").overrides[0] == "dataset=synthetic"
    assert len(load_ledger(stored / "finished/ledger.npz").records) == 3
    assert len(storage.load_npz(stored / "finished/partition.npz")) == 4
    assert digests(stored) == before


@pytest.mark.extended
@use_oldest("finished")
def test_a_finished_run_becomes_longer(stored, cli, batch_order):
    assert cli("resume=finished", "rounds=5").code == 0
    whole = (
        *load_origin(stored / "finished").overrides,
        f"batch_order={batch_order}",
        "strategy.weights=uniform",
        "hydra.run.dir=whole",
    )
    assert cli(*whole).code == 0
    assert end_of(stored / "finished") == pytest.approx(end_of(stored / "whole"), rel=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(("stored", "data"), [*list_data_cases()], indirect=["stored"])
def test_a_run_on_files_continues_unless_they_were_parsed_differently(stored, cli, data):
    write_files(stored / "files")
    is_first_parser = load_origin(stored / "data" / data).versions["fedlocal"] == "0.1.0"
    before = digests(stored / "data")
    outcome = cli(f"resume=data/{data}", "rounds=4")
    if is_first_parser:
        assert OTHER_DATA in outcome.err and digests(stored / "data") == before
    else:
        assert end_of(stored / "data" / data) == expected(stored, data)
        # Also when it is one of today's.
        assert cli(f"resume=data/{data}", "rounds=5").code == 0


@pytest.mark.extended
@use_oldest_and_newest("table")
def test_a_run_on_a_table_goes_on_and_answers(stored, cli):
    write_files(stored / "files")
    assert cli("resume=table/interrupted").code == 0
    then, whole = pd.read_csv("table/answers.csv"), end_of(stored / "table/finished")
    for name in ("finished", "interrupted"):
        assert end_of(stored / "table" / name) == pytest.approx(whole, rel=1e-12)
        answers = fedlocal.predict(f"table/{name}", "files/patients.csv", client="Ost")
        # Answers are computed in float32, whose last bit depends on the version of PyTorch.
        pd.testing.assert_frame_equal(answers, then, rtol=1e-6)


@pytest.mark.extended
def test_a_run_on_a_table_that_was_misread_opens_and_does_not_go_on(here, cli):
    shutil.copytree(find_stored("05d290d/folders/table/numbered"), here / "run")
    write_files(here / "files")
    before = digests(here / "run")
    assert len(fedlocal.predict("run", "files/numbered.csv")) == 60
    refusal = cli("resume=run", "rounds=4").err
    assert OTHER_DATA in refusal
    assert digests(here / "run") == before


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
@use_oldest_and_newest("finished")
def test_a_report_under_another_clock(stored, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["fedlocal-report", "finished", "--latency=5ms", "--out=new"])
    report()
    assert "clock cannot be built" not in "".join(capsys.readouterr())


@pytest.mark.extended
@use_oldest_and_newest("python")
def test_a_run_from_python_goes_on(stored, batch_order):
    space: dict = {}
    exec(SIMULATE, space)
    whole = space["simulate"](6, None, batch_order=batch_order)
    longer = space["simulate"](6, "python")
    assert longer.params.tolist() == pytest.approx(whole.params.tolist(), rel=1e-12)
    assert len(longer.history) == 6


@pytest.mark.parametrize("run", ["interrupted", "sweep"])
def test_a_later_format_is_refused(here, cli, run):
    # Its folders have no number yet.
    shutil.copytree(find_stored("3f2cf00/folders"), here, dirs_exist_ok=True)
    file, old, new = {
        "sweep": ("multirun.yaml", "SweepReport", "SweepReport\n      format: 99"),
        "interrupted": ("origin.json", '"overrides"', '"format": 99, "overrides"'),
    }[run]
    path = here / run / file
    path.write_text(path.read_text().replace(old, new, 1))
    assert "was written by a later version of fedlocal (format 99" in cli(f"resume={run}").refused


@pytest.mark.parametrize("state", STATES)
def test_the_version_is_later_than_that_of_a_released_state(state):
    folder = find_stored(f"{state}/folders/finished")
    pyproject = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    now, then = pyproject["project"]["version"], load_origin(folder).versions["fedlocal"]
    # Folders of another version may have been written by other code.
    assert Version(now) > Version(then)


def test_everything_has_one_number():
    text = (Path(__file__).parents[2] / "conf/config.yaml").read_text()
    assert storage.FORMAT == FORMAT and f"format: {FORMAT} " in text
