"""Runs and sweeps that are stopped and go on: the same to the bit as ones that never stopped."""

import errno
import json
import os
import shutil
import signal
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal.jobs.run
import fedlocal.rounds.single_round
from fedlocal import read_rows
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.runs.checkpoints.checkpoint import from_plain, load_checkpoint, save_checkpoint
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.files.run_layout import STATE
from tests.support.choices import sample
from tests.support.runs import MEASURED
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

QUICK = ("dataset=synthetic", "K=4", "H=2", "rounds=8", "batch_size=4", "checkpoint.every=3")
SEVERAL = [
    "strategy=vrl_sgd uplink=topk",
    "strategy=slowmo period=adacomm period.block=2 rate=cosine faults=dropout",
    "strategy=squarm_sgd strategy.graph=ring strategy.momentum=0.5",
    "strategy=async_local_sgd clock=pareto clock.spread=1",
    "strategy=double_compression uplink=qsgd deadline=late deadline.seconds=0.2 clock.spread=1",
    "strategy=local_sgd strategy.momentum=0.9 strategy.average_shift=3 diagnostics=true",
]


# The function itself, whatever takes its place.
ADVANCE = fedlocal.rounds.single_round.run_single_round


class Killed(BaseException):
    """As SIGKILL: nobody is asked."""


@pytest.fixture
def dying(monkeypatch):
    """Lets a run die in the round after so many."""

    def at(rounds: int) -> None:
        def advancing(sim, state):
            if state.round_index == rounds:
                raise Killed
            return ADVANCE(sim, state)

        monkeypatch.setattr(fedlocal.rounds.single_round, "run_single_round", advancing)

    return at


def results(folder: Path) -> tuple[dict, list[dict], dict]:
    """All that a run leaves but for the time that it took."""
    summary = json.loads((folder / "summary.json").read_text()) | dict.fromkeys(MEASURED)
    rows = [row | {"wall_seconds": None} for row in read_rows(folder)]
    files = {name: (folder / name).read_bytes() for name in ("model.safetensors", "partition.npz")}
    return summary, rows, files


@pytest.fixture(scope="module")
def whole_results():
    return {}


@pytest.fixture
def run_whole(cli, here, whole_results):
    """Return the results of a run that never stopped; tests with equal overrides share it."""

    def run(*overrides: str) -> tuple[dict, list[dict], dict]:
        if overrides not in whole_results:
            assert cli(*overrides, "hydra.run.dir=whole").code == 0
            whole_results[overrides] = results(here / "whole")
        return whole_results[overrides]

    return run


@pytest.mark.extended
def test_spilled_and_killed_it_goes_on_to_the_same_bits(cli, here, dying):
    sampled = (*QUICK, "strategy=scaffold", "participation=0.5")
    assert cli(*sampled, "hydra.run.dir=whole").code == 0
    dying(5)
    with pytest.raises(Killed):
        cli(*sampled, "spill=clients", "hydra.run.dir=cut")
    dying(-1)
    # Where states are kept may change while a run goes on.
    assert cli("resume=cut", "spill=elsewhere").code == 0
    assert list((here / "clients").iterdir()) == list((here / "elsewhere").iterdir()) == []
    (summary, rows, files), (other, lines, bytes_) = results(here / "whole"), results(here / "cut")
    assert (rows, files) == (lines, bytes_)
    assert summary["params_sha256"] == other["params_sha256"]


# tests/runs/checkpoints/test_checkpoint.py brings back the states of other strategies.
@pytest.mark.extended
@pytest.mark.parametrize("settings", sample(SEVERAL, 3))
def test_a_killed_run_goes_on_to_the_same_bits(cli, here, dying, capsys, settings):
    overrides = (*QUICK, "model=logistic", *settings.split())
    whole = cli(*overrides, "hydra.run.dir=whole")
    # Only VRL-SGD has a notice, of the drift rate that it chooses for a compressed uplink.
    assert whole.code == 0 and bool(whole.err) == ("vrl_sgd" in settings)
    dying(5)
    with pytest.raises(Killed):
        cli(*overrides, "hydra.run.dir=cut")
    capsys.readouterr()
    # Two rounds are gone with the process.
    assert len(read_rows(here / "cut")) == 5 and not (here / "cut/summary.json").exists()
    assert load_checkpoint(here / "cut/checkpoint", torch.device("cpu")).progress.state[0] == 3
    dying(-1)
    outcome = cli("resume=cut")
    assert (outcome.code, outcome.err) == (0, whole.err)
    assert "resuming after round 3\n" in outcome.out
    assert results(here / "cut") == results(here / "whole")


DROPPING = """
from torch import nn

class Net(nn.Sequential):
    def __init__(self, input_shape, num_outputs):
        size = input_shape[0]
        body = nn.Linear(size, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Dropout(0.3)
        super().__init__(*body, nn.Linear(6, num_outputs))
"""


@pytest.mark.extended
@pytest.mark.parametrize("buffers", ["average", "personal"])
def test_dropout_and_running_statistics_go_on_to_the_same_bits(cli, here, dying, buffers):
    (here / "dropping.py").write_text(DROPPING)
    own = ("model=own", "model._target_=dropping.Net", f"model.buffers={buffers}")
    overrides = (*QUICK, *own, "model.personal=['4']")
    assert cli(*overrides, "hydra.run.dir=whole").code == 0
    dying(5)
    with pytest.raises(Killed):
        cli(*overrides, "hydra.run.dir=cut")
    dying(-1)
    assert cli("resume=cut").code == 0
    assert results(here / "cut") == results(here / "whole")


@pytest.mark.smoke
def test_one_that_was_killed_before_its_first_checkpoint_begins_again(cli, here, dying, run_whole):
    whole = run_whole(*QUICK)
    dying(2)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=cut")
    dying(-1)
    assert cli("resume=cut").code == 0
    assert results(here / "cut") == whole


@pytest.mark.extended
def test_a_crash_while_saving_leaves_the_checkpoint_before(cli, here, run_whole, monkeypatch):
    whole = run_whole(*QUICK)
    save = torch.save

    def torn(content, path):
        if from_plain(content["checkpoint"])[1].state.round_index == 6:
            path.write_bytes(b"half of it")
            raise Killed
        save(content, path)

    monkeypatch.setattr(torch, "save", torn)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=cut")
    monkeypatch.setattr(torch, "save", save)
    assert {*os.listdir(here / "cut/checkpoint")} == {STATE, "journal-1.jsonl"}
    assert load_checkpoint(here / "cut/checkpoint", torch.device("cpu")).progress.state[0] == 3
    assert cli("resume=cut").code == 0
    assert results(here / "cut") == whole


@pytest.mark.extended
def test_a_finished_run_is_left_as_it_is(cli, here):
    assert cli(*QUICK, "hydra.run.dir=run").code == 0
    before = {path: path.stat().st_mtime_ns for path in (here / "run").iterdir() if path.is_file()}
    outcome = cli("resume=run")
    assert outcome.code == 0 and outcome.out.endswith("run (finished before)\n")
    shorter = cli("resume=run", "rounds=2").out
    assert "rounds=2" not in shorter and shorter.endswith("run (finished before)\n")
    # The same overrides in the same folder are the same run.
    assert cli(*QUICK, "hydra.run.dir=run").out.endswith("(finished before)\n")
    assert {path: path.stat().st_mtime_ns for path in before} == before


@pytest.mark.extended
def test_a_kept_checkpoint_older_than_the_end_changes_nothing(cli, here):
    given = (*QUICK, "checkpoint.keep=true", "hydra.run.dir=run")
    assert cli(*given).code == 0
    assert load_checkpoint(here / "run/checkpoint", torch.device("cpu")).progress.state[0] == 6
    before = {path: path.stat().st_mtime_ns for path in (here / "run").iterdir() if path.is_file()}
    assert cli(*given).out.endswith("(finished before)\n")
    assert {path: path.stat().st_mtime_ns for path in before} == before


@pytest.mark.extended
@pytest.mark.parametrize("sweep", [True, False])
def test_a_signal_after_the_last_round_only_ends_a_sweep(cli, here, monkeypatch, sweep):
    def write(*given, _write=fedlocal.jobs.run.write_run_results):
        os.kill(os.getpid(), signal.SIGINT)
        return _write(*given)

    monkeypatch.setattr(fedlocal.jobs.run, "write_run_results", write)
    if not sweep:
        outcome = cli(*QUICK, "hydra.run.dir=run")
        assert outcome.code == 0 and "interrupted" not in outcome.err
        return
    outcome = cli("-m", *QUICK, "seed=0,1", "hydra.sweep.dir=sweep")
    assert outcome.code == 130
    last = "fedlocal: interrupted after its last round; resume with fedlocal resume=sweep"
    assert outcome.err.splitlines()[-1] == last
    assert (here / "sweep/0/summary.json").exists() and not (here / "sweep/1").exists()


@pytest.mark.extended
@pytest.mark.parametrize("longer", [pytest.param("rounds=12", marks=pytest.mark.slow), "steps=24"])
def test_a_run_whose_checkpoint_was_kept_can_be_made_longer(cli, here, run_whole, longer):
    theirs = run_whole(*QUICK, "rounds=12")
    assert cli(*QUICK, "checkpoint.keep=true", "checkpoint.every=4", "hydra.run.dir=run").code == 0
    assert cli("resume=run", longer).code == 0
    ours = results(here / "run")
    assert ours[0]["params_sha256"] == theirs[0]["params_sha256"]
    assert ours[1:] == theirs[1:]


@pytest.mark.extended
def test_a_longer_run_must_state_the_schedule_of_its_first_rounds(cli, here):
    run = *QUICK, "strategy=post_local_sgd"
    assert cli(*run, "checkpoint.keep=true", "hydra.run.dir=run").code == 0
    for longer in (["resume=run"], [*run, "hydra.run.dir=run"]):
        assert cli(*longer, "rounds=12").refused.endswith("length with strategy.switch_round=5")
    assert cli("resume=run", "rounds=12", "strategy.switch_round=5").code == 0
    assert cli(*run, "rounds=12", "strategy.switch_round=5", "hydra.run.dir=whole").code == 0
    assert results(here / "run")[1:] == results(here / "whole")[1:]


@pytest.mark.extended
def test_a_longer_run_is_refused_by_its_budget(cli, here):
    pytest.importorskip("dp_accounting")
    run = "dataset=quadratic", "K=20", "participation=0.2", "privacy=client", "privacy.delta=1e-3"
    keep = "rounds=2", "privacy.epsilon=4", "checkpoint.keep=true", "hydra.run.dir=run"
    assert cli(*run, *keep).code == 0
    longer = cli("resume=run", "rounds=4")
    assert longer.code == 2 and "privacy.epsilon=4 does not cover 4 rounds" in longer.err
    assert json.loads((here / "run/summary.json").read_text())["epsilon"] <= 4


REFUSED = [
    (("resume=run", "lr=0.2"), "lr=0.2 would change the resumed run (it has lr=0.1); besides"),
    (("resume=run", "-m"), "-m would change the resumed run"),
    (("resume=run", "rounds=20"), "finished after 8 rounds, and no checkpoint to resume from"),
    (("resume=nowhere",), "there is no run and no sweep of fedlocal in this folder"),
    (
        (*QUICK, "K=3", "hydra.run.dir=run"),
        "another run: K: 4 -> 3; dataset.num_clients: 4 -> 3; give",
    ),
    (
        (*QUICK, "strategy=fedprox", "hydra.run.dir=run"),
        "strategy._target_: strategies.local_sgd -> strategies.fedprox; strategy.",
    ),
]


@pytest.mark.extended
def test_another_run_is_refused_with_what_differs(cli, here):
    assert cli(*QUICK, "checkpoint.keep=false", "hydra.run.dir=run").code == 0
    before = results(here / "run")
    for arguments, reason in REFUSED:
        outcome = cli(*arguments)
        assert (outcome.code, outcome.err.count("\n")) == (2, 1) and reason in outcome.err
        assert results(here / "run") == before


@pytest.mark.extended
def test_without_a_record_the_origin_compares_the_code(cli, here, dying):
    dying(5)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=run")
    dying(-1)
    origin = load_origin(here / "run")
    (here / "run/record.json").unlink()
    old = origin.code | {"mine.py": "0"}
    save_origin(here / "run", origin._replace(code=old, versions=origin.versions | {"torch": "1"}))
    outcome = cli("resume=run")
    assert outcome.code == 2 and "checkpoint.strict=false declares" in outcome.err
    assert "other code: mine.py; torch;" in outcome.err
    assert "resumed with changed code: mine.py" in cli("resume=run", "checkpoint.strict=false").out
    assert len(read_rows(here / "run")) == 8


@pytest.mark.extended
def test_a_file_that_has_changed_since_is_noticed(cli, here, dying, capsys):
    dying(5)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=run")
    dying(-1)
    capsys.readouterr()
    place = here / "run/checkpoint"
    # As if a file that the configuration names made another model now.
    saved = load_checkpoint(place, torch.device("cpu"))
    save_checkpoint(place, saved._replace(identity=saved.identity._replace(run="0")))
    refused = cli("resume=run").refused
    assert "the method or its settings differ" in refused


@pytest.mark.extended
def test_data_that_another_version_read(cli, here, dying, capsys):
    dying(5)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=run")
    dying(-1)
    place = here / "run/checkpoint"
    saved = load_checkpoint(place, torch.device("cpu"))
    for digest in ("0", ""):
        identity = saved.identity._replace(version="0.1.0", data=digest)
        save_checkpoint(place, saved._replace(identity=identity))
        capsys.readouterr()
        outcome = cli("resume=run")
        if digest:
            assert "has changed, or fedlocal 0.1.0 read or split it differently" in outcome.refused
        else:
            assert "; whether both versions read the same examples is unknown" in outcome.err


@pytest.mark.extended
@pytest.mark.parametrize("damage", ["cut", "renamed"])
def test_a_checkpoint_that_cannot_be_read_is_refused(cli, here, dying, capsys, damage):
    dying(5)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=run")
    dying(-1)
    capsys.readouterr()
    file = here / "run/checkpoint" / STATE
    if damage == "cut":
        file.write_bytes(file.read_bytes()[:-200])
    else:
        # The checkpoint names a class that no longer exists.
        torch.save([f"{__name__}:Renamed", []], file)
    refused = cli("resume=run").refused
    assert "cannot read" in refused and "run again in another folder" in refused


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "changed"),
    [
        # Other digits in a file that is still JSON.
        ("origin.json", lambda text: text.replace("rounds=8", "rounds=9")),
        ("origin.json", None),
        (".hydra/hydra.yaml", lambda text: ""),
        (".hydra/hydra.yaml", lambda text: text[: text.index("  provider:")]),
        ("summary.json", lambda text: ""),
        ("metrics.csv", None),
    ],
)
def test_a_damaged_file_of_a_run_is_named(cli, here, name, changed):
    assert cli(*QUICK, "hydra.run.dir=run").code == 0
    file = here / "run" / name
    text = file.read_text()
    file.unlink()
    if changed is not None:
        file.write_text(changed(text))
    assert f"run/{name}" in cli("resume=run").refused


@pytest.mark.extended
def test_one_that_was_killed_while_it_was_made_longer_is_not_finished(
    cli, here, run_whole, monkeypatch
):
    theirs = run_whole(*QUICK, "rounds=12")[0]
    assert cli(*QUICK, "checkpoint.keep=true", "hydra.run.dir=run").code == 0

    def die(*_):
        raise Killed

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(fedlocal.jobs.run, "write_run_results", die)
        cli("resume=run", "rounds=12")
    assert cli("resume=run", "rounds=12").code == 0
    ours = results(here / "run")[0]
    for key in ("params_sha256", "executor"):
        assert ours[key] == theirs[key] != ""


BACKBONE = """
import torch
from torch import nn

class Net(nn.Sequential):
    def __init__(self, input_shape, num_outputs):
        body, head = nn.Linear(*input_shape, 6), nn.Linear(6, num_outputs)
        body.load_state_dict(torch.load("body.pt", weights_only=True))
        super().__init__(body, nn.Tanh(), head)
"""


@pytest.mark.extended
def test_another_frozen_backbone_is_another_run(cli, here, dying, capsys):
    (here / "with_backbone.py").write_text(BACKBONE)
    body = nn.Linear(60, 6)
    torch.save(body.state_dict(), "body.pt")
    own = ("model=own", "model._target_=with_backbone.Net", "model.frozen=['0']")
    dying(5)
    with pytest.raises(Killed):
        cli(*QUICK, *own, "hydra.run.dir=run")
    dying(-1)
    capsys.readouterr()
    torch.save({name: tensor + 1 for name, tensor in body.state_dict().items()}, "body.pt")
    assert "(initial model: " in cli("resume=run").refused
    torch.save(body.state_dict(), "body.pt")
    assert cli("resume=run").code == 0
    assert len(read_rows(here / "run")) == 8


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_the_round_and_leaves_a_checkpoint(cli, here, monkeypatch, number):
    def interrupted(sim, state):
        if state.round_index == 4:
            os.kill(os.getpid(), number)
        return ADVANCE(sim, state)

    without = (*QUICK, "checkpoint.every=0")
    with monkeypatch.context() as patch:
        patch.setattr(fedlocal.rounds.single_round, "run_single_round", interrupted)
        outcome = cli(*without, "hydra.run.dir='cut short'")
    # One line says what is trained, and one how it is scored.
    assert (outcome.code, len(outcome.out.splitlines())) == (128 + number, 2)
    first, last = outcome.err.splitlines()
    assert first == "fedlocal: stopping after this round; interrupt again to stop immediately"
    folder = (here / "cut short").resolve()
    assert (
        last == f"fedlocal: interrupted after round 5 of 8; resume with fedlocal 'resume={folder}'"
    )
    assert cli("resume=cut short").code == 0
    assert cli(*without, "hydra.run.dir=whole").code == 0
    assert results(here / "cut short") == results(here / "whole")


@pytest.mark.slow  # the same in this process is tested above
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_a_process_leaves_a_checkpoint(start, cli, here, number):
    many = (*QUICK, "rounds=4000", "checkpoint.every=0")
    process = start(*many, "hydra.run.dir=cut")
    table = here / "cut/metrics.csv"
    while not table.exists() or len(table.read_text().splitlines()) < 5:
        assert process.poll() is None
        time.sleep(0.05)
    process.send_signal(number)
    out, err = process.communicate(timeout=60)
    # One line says what is trained, and one how it is scored.
    assert (process.returncode, len(out.splitlines())) == (128 + number, 2)
    first, last = err.splitlines()
    assert first == "fedlocal: stopping after this round; interrupt again to stop immediately"
    done = len(read_rows(here / "cut"))
    folder = (here / "cut").resolve()
    assert last == (
        f"fedlocal: interrupted after round {done} of 4000; resume with fedlocal resume={folder}"
    )
    assert cli("resume=cut", f"rounds={done + 3}").code == 0
    assert cli(*many, f"rounds={done + 3}", "hydra.run.dir=whole").code == 0
    ours, theirs = results(here / "cut"), results(here / "whole")
    assert ours[0]["params_sha256"] == theirs[0]["params_sha256"]
    assert [row["local_loss"] for row in ours[1]] == [row["local_loss"] for row in theirs[1]]


SWEEP = ("-m", *QUICK, "seed=0,1,2")


@pytest.mark.extended
def test_a_killed_sweep_skips_what_is_finished_and_goes_on_with_the_rest(cli, here, dying):
    assert cli(*SWEEP, "hydra.sweep.dir=whole").code == 0
    calls = []

    def second(sim, state):
        calls.append(state.round_index)
        if len(calls) == 8 + 5:
            raise Killed
        return ADVANCE(sim, state)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fedlocal.rounds.single_round, "run_single_round", second)
        with pytest.raises(Killed):
            cli(*SWEEP, "hydra.sweep.dir=cut")
        finished = [(here / f"cut/{job}/summary.json").exists() for job in range(3)]
        assert finished == [True, False, False]
        calls.clear()
        patch.setattr(fedlocal.rounds.single_round, "run_single_round", lambda sim, state: (
            calls.append(state.round_index) or ADVANCE(sim, state)
        ))  # fmt: skip
        outcome = cli("resume=cut")
    assert (outcome.code, outcome.err) == (0, "")
    # The cut one from its checkpoint, the third from the beginning.
    assert calls == [3, 4, 5, 6, 7, *range(8)]
    assert outcome.out.count("(finished before)") == 1
    for job in map(str, range(3)):
        assert results(here / "cut" / job) == results(here / "whole" / job)
    tables = [
        [line.split(",")[:-2] for line in (here / name / "summary.csv").read_text().splitlines()]
        for name in ("cut", "whole")
    ]
    assert tables[0] == tables[1] and tables[0][0][-1] == "sim_seconds"


@pytest.mark.extended
@pytest.mark.usefixtures("no_sweep_report")
def test_a_refused_change_leaves_a_sweep_finished(cli, here):
    assert cli("-m", *QUICK, "rounds=1,2", "hydra.sweep.dir=sweep").code == 0
    assert "2 of 2 runs are in" in cli("resume=sweep").out
    refused = cli("resume=sweep", "evaluate.every=-1")
    assert refused.code == 2 and "must be >= 1" in refused.err
    assert not (here / "sweep/failed.txt").exists()


@pytest.mark.extended
def test_relative_paths_are_those_of_the_first_start(cli, here, dying, monkeypatch):
    torch.save  # noqa: B018 - imported before the folder changes
    import numpy as np

    rng = np.random.default_rng(0)
    np.savez("data.npz", x_train=rng.standard_normal((40, 3)), y_train=np.arange(40) % 2)
    dying(5)
    overrides = [one for one in QUICK if not one.startswith("dataset")]
    with pytest.raises(Killed):
        cli("dataset=npz", "dataset.path=data.npz", *overrides, "hydra.run.dir=run")
    dying(-1)
    (here / "elsewhere").mkdir()
    monkeypatch.chdir(here / "elsewhere")
    assert cli("resume=../run").code == 0
    assert (here / "run/summary.json").exists() and os.listdir(here / "elsewhere") == []


@pytest.mark.extended
def test_a_checkpoint_is_one_state_and_one_journal(cli, here, dying):
    dying(7)
    with pytest.raises(Killed):
        cli(*QUICK, "hydra.run.dir=run")
    assert {*os.listdir(here / "run/checkpoint")} == {STATE, "journal-1.jsonl"}


@pytest.mark.extended
def test_other_data_are_another_run(cli, here, dying, capsys):
    arrays = {
        "x_train": np.random.default_rng(0).normal(size=(60, 5)),
        "y_train": np.arange(60) % 3,
    }
    own = ("dataset=npz", "dataset.path=data.npz", "K=3", "H=2", "rounds=8", "checkpoint.every=1")
    np.savez("data.npz", **arrays)
    dying(5)
    with pytest.raises(Killed):
        cli(*own, "hydra.run.dir=run")
    dying(-1)
    capsys.readouterr()
    for name, changed in {
        "values": arrays | {"x_train": arrays["x_train"] + 1e-9},
        "labels": arrays | {"y_train": arrays["y_train"][::-1]},
        "order": {key: array[::-1] for key, array in arrays.items()},
    }.items():
        np.savez("data.npz", **changed)
        assert "code are the same, and the data differ" in cli("resume=run").refused, name
    np.savez("data.npz", **arrays)
    assert cli("resume=run").code == 0


@pytest.mark.extended
def test_a_folder_in_use_is_refused_and_drafts_are_swept(cli, here):
    draft = here / "run/checkpoint/.draft-abc"
    draft.mkdir(parents=True)
    with lock_folder(here / "run"):
        refused = cli(*QUICK, "hydra.run.dir=run").refused
    assert f"run is in use by process {os.getpid()} on " in refused
    assert cli(*QUICK, "hydra.run.dir=run").code == 0
    assert not draft.exists() and not (here / "run/.running").exists()


@pytest.mark.extended
def test_a_full_disk_is_one_line_and_the_run_goes_on(cli, here, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.runs.driver.save_checkpoint", full)
        outcome = cli(*QUICK, "hydra.run.dir=run")
    assert outcome.code == 2 and outcome.err.count("\n") == 1
    assert "run cannot be written: No space left on device. Fix this, then continue" in outcome.err
    assert cli("resume=run").code == 0


@pytest.mark.extended
def test_a_folder_that_is_removed_during_a_run_is_not_made_again(cli, here, monkeypatch):
    def remove(*arguments):
        shutil.rmtree(here / "run", ignore_errors=True)
        save_checkpoint(*arguments)

    monkeypatch.setattr("fedlocal.runs.driver.save_checkpoint", remove)
    outcome = cli(*QUICK, "hydra.run.dir=run")
    assert outcome.code == 2 and outcome.err.count("\n") == 1
    assert "run cannot be written: it has been removed. Fix this" in outcome.err


def test_other_data_after_an_upgrade_of_numpy_name_its_version(cli, monkeypatch):
    given = "dataset=quadratic", "model=linear", "K=2", "lr=0.001", "checkpoint.keep=true"
    assert cli(*given, "rounds=1", "hydra.run.dir=run").code == 0
    origin = load_origin(Path("run"))
    save_origin(
        Path("run"),
        origin._replace(versions=origin.versions | {"numpy": "2.0.0", "fedlocal": "0.10.0"}),
    )
    monkeypatch.setattr(np, "geomspace", lambda first, last, size: np.linspace(first, last, size))
    line = cli("resume=run", "rounds=2").refused
    assert "the data differ" in line and "NumPy 2.0.0 rounded generated data differently" in line
