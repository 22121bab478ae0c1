"""The data that a resumed run sends to a mock of W&B; test_command.py has the real client."""

from types import SimpleNamespace

import pytest

from fedlocal.tracking import TrackerGroup, WandbTracker
from fedlocal.tracking.wandb_sharing import GLOBAL_METHODS
from tests.support.report.metrics_file import write_rounds

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A mock run; `given` has the arguments of `wandb.init`, and `sent` the steps and rows."""
    wandb = pytest.importorskip("wandb")
    run = SimpleNamespace(id="known", step=0, summary={}, config={}, given={}, sent=[])
    vars(run).update(dict.fromkeys(GLOBAL_METHODS))
    run.axes = {}
    run.exits = []
    run.define_metric = lambda name, step_metric=None, **_: run.axes.update({name: step_metric})
    run.finish = run._finish = lambda exit_code=None: run.exits.append(exit_code)
    run.log = lambda row, step, commit=None: run.sent.append((step, row))
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(wandb, "setup", lambda settings: None)
    monkeypatch.setattr(wandb, "init", lambda **settings: run.given.update(settings) or run)
    # The tracker sets these, and the mock does not reset them.
    monkeypatch.setattr("fedlocal.tracking.wandb_sharing._open_runs", [])
    for name in ("run", "config", "summary", *GLOBAL_METHODS):
        monkeypatch.setattr(wandb, name, getattr(wandb, name))
    return run


@pytest.mark.parametrize(
    ("step", "stored"), [(4, {"round": 3}), (40, {"round": 4, "fedlocal_round": 3})]
)
def test_rounds_that_the_server_lacks_are_sent_before_the_next(tmp_path, run, step, stored):
    run.step = step
    run.summary = stored
    rows = write_rounds(tmp_path, 7)
    tracker = WandbTracker(mode="offline")
    tracker.start(tmp_path, {}, "a run", None, 5)
    tracker.log(rows[5])
    sent = [(at, row["round"], row["train_loss"]) for at, row in run.sent]
    assert sent == [(step, 4, 1 / 4), (step + 1, 5, 1 / 5), (step + 2, 6, 1 / 6)]


@pytest.fixture
def opened(tmp_path, run):
    """Start a tracker, and return the arguments of `wandb.init`."""

    def start(config=None, sweep=None, resumed=0, **settings):
        tracker = WandbTracker(mode="offline", **settings)
        tracker.start(tmp_path, config or {}, "a run", sweep, resumed)
        return run.given

    return start


def test_variables_apply_unless_a_key_is_set(opened, monkeypatch):
    monkeypatch.setenv("WANDB_TAGS", "a,b")
    monkeypatch.setenv("WANDB_NAME", "theirs")
    monkeypatch.setenv("WANDB_RUN_GROUP", "study")
    given = opened(sweep="sweep")
    assert (given["tags"], given["name"], given["group"]) == (["a", "b"], "theirs", "study")
    given = opened(tags=["c"], name="key")
    assert (given["tags"], given["name"]) == (["c"], "key")
    assert opened({"name": "a run"})["name"] == "a run"


def test_a_job_that_is_resumed_alone_keeps_its_id(opened, run, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_ID", "given")
    run.id = "given-0123abcd"
    opened(sweep="sweep")
    assert opened(resumed=1)["id"] == "given-0123abcd"


def test_the_project_of_the_environment_counts_where_none_is_given(opened, monkeypatch):
    monkeypatch.setenv("WANDB_PROJECT", "theirs")
    assert opened()["project"] == "theirs"
    assert opened(project="fedlocal")["project"] == "fedlocal"


def test_a_tag_that_is_too_long_does_not_cost_the_record(opened):
    with pytest.warns(UserWarning, match="has 65 characters and is left out: W&B takes 1 to 64"):
        assert opened(tags=["a" * 65, "b" * 64])["tags"] == ["b" * 64]


def test_a_setting_that_is_refused_is_told_with_its_reason(tmp_path):
    wandb = pytest.importorskip("wandb")
    service = SimpleNamespace(title="W&B", log=lambda row: wandb.Settings(run_tags=["a" * 70]))
    with pytest.warns(UserWarning, match="off for this run: run_tags: .* is 70 characters"):
        TrackerGroup([service]).log({})


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("rule", ["*", "test_*", "test_loss"])
@pytest.mark.parametrize(("axis", "right"), [("epoch", "round"), ("local_steps", "local_steps")])
def test_only_a_column_can_be_the_axis_of_a_column(tmp_path, run, is_early, rule, axis, right):
    tracker = WandbTracker(mode="offline")
    tracker.start(tmp_path, {}, "a run", None, 0)
    if is_early:
        run.define_metric(rule, axis)
    tracker.log({"round": 1, "local_steps": 5, "test_loss": 0.5})
    if not is_early:
        run.define_metric(name=rule, step_metric=axis)
    assert run.axes.get("test_loss", run.axes[rule]) == right


def test_only_the_tracker_finishes_its_run(tmp_path, run):
    import wandb

    init = wandb.init
    group = TrackerGroup([WandbTracker(mode="offline")])
    group.start(tmp_path, {}, "a run", None, 0)
    wandb.finish(2)
    group.finish(None)
    assert run.exits == [1] and wandb.init is init
