"""The data that a resumed run sends to a mock of W&B; test_command.py has the real client."""

from types import SimpleNamespace

import pytest

from fedlocal.tracking import TrackerGroup, WandbTracker
from tests.support.report.metrics_file import write_rounds

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def test_rounds_that_the_server_lacks_are_sent_before_the_next(tmp_path, monkeypatch):
    wandb, sent = pytest.importorskip("wandb"), []
    run = SimpleNamespace(
        id="known", step=4, define_metric=lambda *_, **__: None,
        log=lambda row, step: sent.append((step, row["round"], row["train_loss"])),
    )  # fmt: skip
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(wandb, "init", lambda **_: run)
    rows = write_rounds(tmp_path, 7)
    tracker = WandbTracker(mode="offline")
    tracker.start(tmp_path, {}, "a run", None, 5)
    # It has the first three: the next one would be its fourth.
    assert sent == [(4, 4, 1 / 4), (5, 5, 1 / 5)]
    tracker.log(rows[5])
    tracker.log(rows[6])
    assert [step for step, *_ in sent] == [4, 5, 6, 7]


@pytest.fixture
def opened(tmp_path, monkeypatch):
    """What a tracker gives to `wandb.init`."""
    wandb, given = pytest.importorskip("wandb"), {}
    run = SimpleNamespace(id="new", define_metric=lambda *_, **__: None)
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(wandb, "init", lambda **settings: given.update(settings) or run)

    def start(**settings):
        WandbTracker(mode="offline", **settings).start(tmp_path, {}, "a run", None, 0)
        return given

    return start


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
