import csv
import json
import os
import re
import warnings
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import yaml

import fedlocal.rounds.single_round
from fedlocal.tracking import WandbTracker
from fedlocal.tracking.wandb_sharing import WandbHistoryWriter
from tests.support.paths import ROOT

SMALL = ("dataset=quadratic", "K=2", "H=2", "rounds=2")
QUICK = (*SMALL, "tracking=wandb")
DOCS = ROOT / "docs/sweeps/clusters.md"
# The real W&B; what its own imports warn about is not ours.
pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.integration,
]


@pytest.fixture
def home(tmp_path, monkeypatch) -> Path:
    """A home without a key, and no W&B process after the test."""
    for key in [key for key in os.environ if key.startswith("WANDB")]:
        monkeypatch.delenv(key)
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    # The tracker sets it; this has it put back.
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path / "here/cache"))
    place = tmp_path / "home"
    place.mkdir(exist_ok=True)
    for key in ("HOME", "WANDB_CONFIG_DIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(key, str(place))
    monkeypatch.setenv("NETRC", str(place / "netrc"))
    yield place
    import wandb

    wandb.teardown()


def written_in(folder: Path) -> list[list]:
    """All that W&B wrote for each process that ran in this folder, the first one first."""
    import wandb

    # Its background process is still writing when a run is finished.
    wandb.teardown()
    written = [records(path) for path in folder.glob("wandb/offline-run-*/*.wandb")]
    return sorted(written, key=lambda one: run_in(one).start_time.ToNanoseconds())


def records(path: Path) -> list:
    """What is in a log of W&B's, which is in LevelDB's format.

    After 7 bytes come blocks of 32 KiB of checksum (4 bytes), length (2), kind (1) and data; only
    the kinds 1 (whole) and 4 (last part) end a record.
    """
    from wandb.proto.wandb_internal_pb2 import Record

    data, at, whole, found = path.read_bytes(), 7, b"", []
    while at + 7 <= len(data):
        if (left := 32768 - at % 32768) < 7:
            at += left
            continue
        end = at + 7 + int.from_bytes(data[at + 4 : at + 6], "little")
        whole += data[at + 7 : end]
        if data[at + 6] in (1, 4):
            found.append(Record.FromString(whole))
            whole = b""
        at = end
    return found


def values(items) -> dict[str, str]:
    """Key to JSON text; W&B writes a key either as one or as parts."""
    return {item.key or ".".join(item.nested_key): item.value_json for item in items}


def run_in(written: list):
    (run,) = [one.run for one in written if one.WhichOneof("record_type") == "run"]
    return run


def history_in(written: list) -> list[dict[str, str]]:
    return [values(one.history.item) for one in written if one.HasField("history")]


def metrics_in(folder: Path) -> list[dict[str, str]]:
    with (folder / "metrics.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def rounds_in(here: Path) -> int:
    (path,) = here.rglob("metrics.csv")
    return len(metrics_in(path.parent))


def processes_of(home: Path) -> list[str]:
    """Command lines of the processes that were started with this home."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if f"HOME={home}".encode() in (folder / "environ").read_bytes().split(b"\0"):
                found.append((folder / "cmdline").read_text())
        except OSError:
            continue
    return found


@pytest.mark.parametrize("where", ["cli", pytest.param("shell", marks=pytest.mark.slow)])
def test_offline_sweep(request, here, tmp_path, where):
    if where == "cli":
        request.getfixturevalue("home")
    outcome = request.getfixturevalue(where)(
        *QUICK, "-m", "seed=0,1", "tracking.mode=offline", "tracking.tags=[a]"
    )
    assert (outcome.code, outcome.err) == (0, "")
    runs = []
    for folder in sorted(path.parent for path in here.rglob("metrics.csv")):
        (written,) = written_in(folder)
        runs.append(run_in(written))
        config = values(runs[-1].config.update)
        assert (config["K"], config["seed"]) == ("2", folder.name)
        # A plain name to group by, beside the settings.
        assert json.loads(config["strategy"])["name"] == "local_sgd"
        assert "tracking" not in runs[-1].display_name
        history = history_in(written)
        assert [row["local_steps"] for row in history] == ["2", "4"]
        assert [row["_step"] for row in history] == ["1", "2"]
        # Not defined for this data set.
        assert "test_accuracy" not in history[0] and "train_loss" in history[0]
        summary: dict[str, str] = {}
        for one in written:
            if one.HasField("summary"):
                summary |= values(one.summary.update)
        assert len(summary["params_sha256"]) == 64 + len('""')
        sent = [one.artifact for one in written if one.HasField("artifact")]
        files = {one.type: (one.name, one.manifest.contents[0].local_path) for one in sent}
        assert files == {
            "partition": (f"partition-{runs[-1].run_id}", str(folder / "partition.npz")),
            "model": (f"model-{runs[-1].run_id}", str(folder / "model.safetensors")),
        }
        assert any(one.HasField("exit") and one.exit.exit_code == 0 for one in written)
    assert len(runs) == 2 and len({run.run_id for run in runs}) == 2
    assert len({run.run_group for run in runs}) == 1 and runs[0].run_group
    assert ["seed=0" in run.display_name for run in runs] == [True, False]
    assert {(run.project, *run.tags) for run in runs} == {("fedlocal", "a")}
    # Nothing outside the run folders, and nobody left behind.
    written_at_home = {path.name for path in (tmp_path / "home").rglob("*") if path.is_file()}
    assert not [name for name in written_at_home if "font" not in name]
    assert processes_of(tmp_path / "home") == []


def test_several_in_a_sweep_each_on_its_own(cli, here, home, monkeypatch):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.setattr("fedlocal.tracking.mlflow._create_mlflow_client", failing("no store"))
    chosen = ("tracking=several", "tracking.use=[mlflow,wandb,tensorboard]")
    with pytest.warns(UserWarning) as caught:
        settings = ("tracking.wandb.mode=offline", "tracking.wandb.artifacts=false")
        assert cli(*SMALL, "-m", "seed=3,4", *chosen, *settings).code == 0
    assert {*warnings_for_users(caught)} == {"MLflow is off for this run: no store"}
    for folder in [path.parent for path in here.rglob("metrics.csv")]:
        told = metrics_in(folder)
        (written,) = written_in(folder)
        assert [float(row["train_loss"]) for row in history_in(written)] == [
            float(row["train_loss"]) for row in told
        ]
        assert not any(one.HasField("artifact") for one in written)
        events = EventAccumulator(str(folder / "tensorboard")).Reload()
        defined = {key for key in told[0] if key != "round" and any(row[key] for row in told)}
        assert set(events.Tags()["scalars"]) == defined
        for key in defined:
            expected = [(int(r["round"]), np.float32(r[key])) for r in told if r[key]]
            assert [(event.step, event.value) for event in events.Scalars(key)] == expected


def test_a_run_of_an_agent_has_the_id_that_the_agent_gives(cli, here, home, monkeypatch):
    from wandb.sdk.launch.sweeps.utils import create_sweep_command, create_sweep_command_args

    sweep = yaml.safe_load(re.search(r"```yaml\n(.*?)```", DOCS.read_text(), re.DOTALL)[1])
    given = {"H": 2, "partition.alpha": 0.5, "lr": 1.5e-05, "K": 2, "rounds": 1}
    assert set(sweep["parameters"]) <= set(given)
    # As the agent makes it, which itself would ask a server for the values.
    made = create_sweep_command_args({"args": {k: {"value": v} for k, v in given.items()}})
    made["program"] = [sweep["program"]]
    words = []
    for word in create_sweep_command(list(sweep["command"])):
        words += made[word[2:-1]] if word.startswith("${") else [word]
    assert words[0] == "fedlocal" and "lr=1.5e-05" in words
    monkeypatch.setenv("WANDB_RUN_ID", "given123")
    monkeypatch.setenv("WANDB_SWEEP_ID", "sweep123")
    assert cli(*words[1:], "tracking.mode=offline").code == 0
    (path,) = here.rglob("metrics.csv")
    (written,) = written_in(path.parent)
    run = run_in(written)
    assert (run.run_id, run.sweep_id) == ("given123", "sweep123")
    assert sweep["metric"]["name"] in history_in(written)[0]


def test_a_run_that_was_cut_goes_on_in_its_own(cli, here, home, monkeypatch):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def dying(sim, state, _advance=fedlocal.rounds.single_round.run_single_round):
        if state.round_index == 5:
            raise RuntimeError("cut")
        return _advance(sim, state)

    chosen = ("tracking=several", "tracking.wandb.mode=offline", "checkpoint.every=3", "rounds=7")
    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.rounds.single_round.run_single_round", dying)
        assert cli(*SMALL, *chosen, "hydra.run.dir=cut").code == 1
    assert cli("resume=cut").code == 0
    first, second = written_in(here / "cut")
    assert run_in(first).run_id == run_in(second).run_id
    assert [row["round"] for row in history_in(first)] == ["1", "2", "3", "4", "5"]
    assert [row["round"] for row in history_in(second)] == ["6", "7"]
    events = EventAccumulator(str(here / "cut/tensorboard")).Reload()
    drawn = [(event.step, event.value) for event in events.Scalars("train_loss")]
    told = metrics_in(here / "cut")
    assert drawn == [(int(row["round"]), np.float32(row["train_loss"])) for row in told]
    assert len(drawn) == 7


def test_rounds_that_a_killed_process_left_out_are_sent_before_the_next(cli, here, home):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    chosen = ("tracking=several", "tracking.use=[wandb,tensorboard]", "tracking.wandb.mode=offline")
    kept = ("checkpoint.every=90", "checkpoint.keep=true", "tracking.wandb.artifacts=false")
    assert cli(*SMALL, *chosen, *kept, "rounds=90", "hydra.run.dir=cut").code == 0
    written_in(here / "cut")
    # W&B writes blocks, TensorBoard rounds; a kill may cut either.
    (log,), (events,) = (here.glob(f"cut/{name}") for name in ("wandb/off*/*.wandb", "tens*/*"))
    log.write_bytes(log.read_bytes()[: 1 << 15])
    events.write_bytes(events.read_bytes()[:-100])
    assert cli("resume=cut", "rounds=95").code == 0
    first, second = (
        [int(row["round"]) for row in history_in(one)] for one in written_in(here / "cut")
    )
    assert 10 < len(first) < 80 and first + second == [*range(1, 96)]
    drawn = EventAccumulator(str(here / "cut/tensorboard"), size_guidance={"scalars": 0}).Reload()
    told = metrics_in(here / "cut")
    for key in ("train_loss", "sim_seconds", "wall_seconds"):
        expected = [(int(row["round"]), np.float32(row[key])) for row in told if row[key]]
        assert [(event.step, event.value) for event in drawn.Scalars(key)] == expected


def test_a_resumed_run_is_the_same_and_a_new_one_is_not(here, home):
    def process(*rounds: int, resumed: int) -> None:
        tracker = WandbTracker(mode="offline")
        tracker.start(here, {"K": 2}, "a run", None, resumed)
        for index in rounds:
            tracker.log({"round": index, "train_loss": 1 / index})
        tracker.finish(None)

    process(1, 2, 3, resumed=0)
    process(3, 4, resumed=2)
    process(1, resumed=0)
    first, second, other = written_in(here)
    assert run_in(first).run_id == run_in(second).run_id != run_in(other).run_id
    # What `wandb sync` appends, and what it begins.
    assert [run_in(one).resume for one in (first, second, other)] == [False, True, False]
    assert [row["round"] for row in history_in(second)] == ["4"]
    # On the way to the server W&B counts the steps of a resumed run anew.
    metrics = {one.metric.glob_name: one.metric.step_metric for one in second if one.metric}
    assert metrics["*"] == "round"


USER_CALLS = {
    "own round": lambda log, row, number: log(row | {"round": number}),
    "round as step": lambda log, row, number: log(row, step=number),
    "passed step": lambda log, row, number: log(row, step=number // 2),
    "plain": lambda log, row, number: log(row),
    "large step": lambda log, row, number: log(row, step=100 * number),
    "uncommitted": lambda log, row, number: log(row, commit=False),
}


@pytest.mark.parametrize(
    "style",
    [*[*USER_CALLS][:2], *(pytest.param(one, marks=pytest.mark.slow) for one in [*USER_CALLS][2:])],
)
def test_the_users_rows_and_all_rounds_arrive_across_a_resume(here, home, style):
    import wandb

    # Each process ends within its last round.
    for resumed, last in ((0, 4), (2, 6)):
        tracker = WandbTracker(mode="offline")
        tracker.start(here, {}, "a run", None, resumed)
        for number in range(resumed + 1, last + 1):
            USER_CALLS[style](wandb.log, {"hook": number}, number)
            if number < last:
                tracker.log({"round": number, "local_steps": number})
            if number == 5:
                USER_CALLS[style](wandb.run.log, {"callback": number}, number)
        tracker.finish(None)
    rows = [row for written in written_in(here) for row in history_in(written)]
    rounds = [(row["round"], row["local_steps"]) for row in rows if "local_steps" in row]
    assert rounds == [(number, number) for number in "12345"]
    assert {row["hook"] for row in rows if "hook" in row} == {*"123456"}
    assert [row["callback"] for row in rows if "callback" in row] == ["5"]


CALLBACK = """
import fedlocal
import wandb

class Copy(fedlocal.Callback):
    def on_round(self, run):
        wandb.log({"copy": run.row["local_steps"]})

    def on_end(self, run):
        wandb.log({"final": run.row["local_steps"]})

class Finish(fedlocal.Callback):
    def on_end(self, run):
        wandb.finish()
"""


@pytest.mark.parametrize(
    "launcher", [["hydra/launcher=stacked"], pytest.param([], marks=pytest.mark.slow)]
)
def test_each_job_of_an_agents_command_has_its_own_run(cli, here, home, monkeypatch, launcher):
    monkeypatch.setenv("WANDB_RUN_ID", "given123")
    monkeypatch.setenv("WANDB_SWEEP_ID", "sweep123")
    (here / "copying.py").write_text(CALLBACK)
    sweep = ("-m", "dataset=quadratic", "K=2", "H=1,2,3", "rounds=2", "hydra.sweep.dir=sweep")
    tracking = ("tracking=wandb", "tracking.mode=offline", "+callbacks.a._target_=copying.Copy")
    outcome = cli(*sweep, *tracking, *launcher)
    assert (outcome.code, outcome.err) == (0, "")
    ids = []
    for job in range(3):
        (written,) = written_in(here / f"sweep/{job}")
        ids.append(run_in(written).run_id)
        for key in ("local_steps", "copy"):
            logged = [int(row[key]) for row in history_in(written) if key in row]
            assert logged == [job + 1, 2 * (job + 1)]
        final = [int(row["final"]) for row in history_in(written) if "final" in row]
        assert final == [2 * (job + 1)]
    assert ids[0] == "given123" and len({*ids}) == 3


@pytest.mark.slow
def test_a_callback_that_finishes_the_run_loses_no_results(cli, here, home):
    (here / "copying.py").write_text(CALLBACK)
    given = "tracking.mode=offline", "+callbacks.a._target_=copying.Finish", "hydra.run.dir=run"
    outcome = cli(*QUICK, *given)
    assert (outcome.code, outcome.err) == (0, "")
    (written,) = written_in(here / "run")
    kinds = {one.artifact.type for one in written if one.HasField("artifact")}
    assert kinds == {"partition", "model"}


OTHER_CALLS = """
import fedlocal
import wandb

class Calls(fedlocal.Callback):
    def on_start(self, run):
        wandb.define_metric("*", step_metric="train/global_step")

    def on_round(self, run):
        with wandb.init(mode="offline") as own:
            own.log({"copy": run.row["local_steps"]})
            own.summary["last"] = run.row["local_steps"]
        wandb.finish(exit_code=1)

    def on_end(self, run):
        wandb.log_artifact(__file__, name=f"steps{run.row['local_steps']}", type="code")

class Separate(Calls):
    def on_round(self, run):
        with wandb.init(mode="offline", reinit="finish_previous"):
            wandb.log({"copy": 0})
        super().on_round(run)
"""


@pytest.mark.parametrize(
    ("callback", "launcher"),
    [
        ("Calls", ["hydra/launcher=stacked"]),
        pytest.param("Separate", ["hydra/launcher=stacked"], marks=pytest.mark.slow),
        pytest.param("Separate", [], marks=pytest.mark.slow),
    ],
)
def test_the_users_calls_reach_their_job_and_keep_its_curves(cli, here, home, callback, launcher):
    (here / "calling.py").write_text(OTHER_CALLS)
    sweep = "-m dataset=quadratic K=2 H=1,2 rounds=2 hydra.sweep.dir=sweep"
    tracking = f"tracking=wandb tracking.mode=offline +callbacks.a._target_=calling.{callback}"
    outcome = cli(*sweep.split(), *tracking.split(), *launcher)
    assert (outcome.code, outcome.err) == (0, "")
    for job, steps in enumerate(([1, 2], [2, 4])):
        (written,) = written_in(here / f"sweep/{job}")
        for key in ("local_steps", "copy"):
            assert [int(row[key]) for row in history_in(written) if key in row] == steps
        axes = {one.metric.name: one.metric.step_metric for one in written}
        assert axes["train_loss"] == axes["local_steps"] == "round"
        summary = values(item for one in written for item in one.summary.update)
        assert int(summary["last"]) == steps[-1]
        artifacts = {one.artifact.type: one.artifact.name for one in written}
        assert artifacts["code"] == f"steps{steps[-1]}" and "model" in artifacts
        assert [one.exit.exit_code for one in written if one.HasField("exit")] == [0]


OWN_RUN = """
import fedlocal
import wandb

class Evaluation(fedlocal.Callback):
    def __init__(self, seed, folder):
        self.seed, self.folder = seed, folder

    def on_evaluate(self, run):
        wandb.summary[f"evaluated{run.round}"] = self.seed

    def on_round(self, run):
        if run.round == 1:
            wandb.finish()
            wandb.init(mode="offline", dir=f"{self.folder}/first")
        wandb.log({"copy": 10 * self.seed + run.round})
        if run.round == 2:
            assert wandb.init(mode="offline") is wandb.run
            wandb.finish()

    def on_end(self, run):
        with wandb.init(project="evaluation", mode="offline", dir=f"{self.folder}/last"):
            wandb.log({"copy": self.seed})
"""


@pytest.mark.parametrize(
    "launcher", [["hydra/launcher=stacked"], pytest.param([], marks=pytest.mark.slow)]
)
def test_after_a_finish_a_callback_gets_a_run_of_its_own(cli, here, home, launcher):
    (here / "evaluating.py").write_text(OWN_RUN)
    sweep = "-m dataset=quadratic K=2 H=2 seed=1,2 rounds=3 hydra.sweep.dir=sweep"
    callback = "+callbacks.a={_target_:evaluating.Evaluation,seed:'${seed}',folder:'own${seed}'}"
    outcome = cli(*sweep.split(), "tracking=wandb", "tracking.mode=offline", callback, *launcher)
    assert outcome.code == 0 and "W&B" not in outcome.err

    def read_logged(folder, key):
        (written,) = written_in(here / folder)
        summary = values(item for one in written for item in one.summary.update)
        evaluated = {name: int(text) for name, text in summary.items() if "evaluated" in name}
        return [int(row[key]) for row in history_in(written) if key in row], evaluated

    for job, seed in enumerate((1, 2)):
        in_job = {"evaluated1": seed, "evaluated3": seed}
        assert read_logged(f"sweep/{job}", "local_steps") == ([2, 4, 6], in_job)
        assert read_logged(f"sweep/{job}", "copy")[0] == [10 * seed + 3]
        first = [10 * seed + 1, 10 * seed + 2], {"evaluated2": seed}
        assert read_logged(f"own{seed}/first", "copy") == first
        assert read_logged(f"own{seed}/last", "copy") == ([seed], {})


def test_a_sweep_has_short_names_and_a_key_that_groups_its_seeds(cli, here, home):
    sweep = "-m dataset=quadratic K=2 H=1,2 seed=0,1 rounds=2 hydra.sweep.dir=sweep"
    assert cli(*sweep.split(), "tracking=wandb", "tracking.mode=offline").code == 0
    # Job 0 stands for a run of 0.9, which stored no labels.
    ids = json.loads((here / "sweep/0/tracking.json").read_text())
    (here / "sweep/0/tracking.json").write_text(json.dumps({"wandb": ids["wandb"]}))
    for job in (0, 3):
        assert cli(f"resume=sweep/{job}", "rounds=3").code == 0

    def list_labels(job):
        runs = map(run_in, written_in(here / f"sweep/{job}"))
        return [(x.display_name, values(x.config.update).get("config_label")) for x in runs]

    label = (
        '"strategy=local_sgd dataset=quadratic partition=natural model=linear K=2 H={} rounds={}"'
    )
    assert list_labels(0)[1] == ("dataset=quadratic,K=2,H=1,seed=0,rounds=3", label.format(1, 3))
    assert list_labels(1) == [("H=1 seed=1", label.format(1, 2))]
    assert list_labels(2) == [("H=2 seed=0", label.format(2, 2))]
    assert list_labels(3) == [("H=2 seed=1", label.format(2, rounds)) for rounds in (2, 3)]
    config = values(run_in(*written_in(here / "sweep/1")).config.update)
    assert config["full_name"] == '"dataset=quadratic,K=2,H=1,seed=1,rounds=2"'


def test_offline_by_the_switch_of_wandb(cli, here, home, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    outcome = cli(*QUICK, "hydra.run.dir=run")
    assert outcome.code == 0 and "off for this run" not in outcome.err
    assert len([*(here / "run/wandb").glob("offline-run-*")]) == 1


def test_disabled(cli, here, home):
    assert cli(*QUICK, "tracking.mode=disabled").code == 0
    assert rounds_in(here) == 2
    assert not list(here.rglob("*.wandb"))


def test_without_a_key_it_warns_once_and_goes_on(cli, here, home):
    with pytest.warns(UserWarning) as caught:
        assert cli(*QUICK).code == 0
    (warning,) = warnings_for_users(caught)
    assert "W&B is off for this run: no API key; run `wandb login`" in warning
    assert rounds_in(here) == 2


def test_without_a_network_it_warns_once_and_goes_on(cli, here, home, monkeypatch):
    monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
    monkeypatch.setenv("WANDB_BASE_URL", "http://127.0.0.1:9")
    monkeypatch.setattr("fedlocal.tracking.wandb.SECONDS_TO_CONNECT", 1)
    with pytest.warns(UserWarning) as caught:
        assert cli(*QUICK).code == 0
    (warning,) = warnings_for_users(caught)
    assert warning.startswith("W&B is off for this run: ")
    assert rounds_in(here) == 2


def warnings_for_users(caught) -> list[str]:
    """Without deprecations, which libraries of the services report of each other."""
    return [str(one.message) for one in caught if one.category is UserWarning]


def failing(words: str):
    def fail(*_, **__):
        raise OSError(words)

    return fail


def in_place_of_wandb(monkeypatch, run: SimpleNamespace) -> None:
    def start(self, *_):
        run.define_metric = None
        self._run = run
        self._history = WandbHistoryWriter(run, (), has_steps=False)

    monkeypatch.setattr(WandbTracker, "start", start)


@pytest.mark.parametrize("broken", ["log", "finish"])
def test_a_tracker_that_fails_never_stops_the_run(cli, here, monkeypatch, broken):
    run = SimpleNamespace(log=lambda *_, **__: None, finish=lambda **_: None, summary={})
    setattr(run, broken, failing("the disk is full\nand more"))
    in_place_of_wandb(monkeypatch, run)
    with pytest.warns(UserWarning) as caught:
        assert cli(*QUICK, "tracking.artifacts=false").code == 0
    (warning,) = warnings_for_users(caught)
    assert warning == "W&B is off for this run: the disk is full"
    assert rounds_in(here) == 2
    assert list(here.rglob("summary.json"))


def test_a_run_that_broke_off_is_closed_as_failed(cli, monkeypatch):
    def buggy(*_):
        raise RuntimeError("a bug")

    codes = []
    in_place_of_wandb(
        monkeypatch, SimpleNamespace(log=None, finish=lambda exit_code: codes.append(exit_code))
    )
    monkeypatch.setattr("fedlocal.rounds.single_round.run_single_round", buggy)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert cli(*QUICK).code == 1
    assert codes == [1]


WARNING_CALLBACK = """
import fedlocal
from fedlocal.utils.run_warnings import print_warning

class Warn(fedlocal.Callback):
    def on_round(self, *arguments):
        print_warning("a secret")
"""


@pytest.mark.slow
def test_the_warnings_of_a_private_run_are_not_sent(start, here, home):
    (here / "mine.py").write_text(WARNING_CALLBACK)
    run = "K=2", "H=1", "rounds=1", "strategy=fedavg", "privacy=client", "privacy.noise=2"
    tracking = "tracking=wandb", "tracking.mode=offline", "hydra.run.dir=run"
    process = start(*run, *tracking, "+callbacks.a._target_=mine.Warn")
    output = process.communicate(timeout=300)
    assert process.returncode == 0, output
    assert "a secret" in (here / "run/warnings.json").read_text()
    sent = b"".join(one.read_bytes() for one in (here / "run/wandb").rglob("*") if one.is_file())
    assert b"epsilon" in sent
    assert b"a secret" not in sent
