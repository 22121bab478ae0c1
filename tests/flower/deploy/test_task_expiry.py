"""A patched SuperLink looks for expired tasks once a second."""

import pytest
from flwr.supercore.corestate.sql_corestate import SqlCoreState

from fedlocal.flower.deploy import flower_patches

TARGET = "_cleanup_expired_task_tokens"


@pytest.fixture(autouse=True)
def no_other_patch(monkeypatch):
    monkeypatch.setattr(flower_patches, "patch_message_storage", lambda: None)


def test_frequent_requests_neither_repeat_nor_postpone_the_search(monkeypatch):
    searches = []
    monkeypatch.setattr(SqlCoreState, TARGET, searches.append)
    flower_patches.patch_superlink()
    for now in (0, 0.25, 0.75, 1, 1.5, 2.25, 9):
        monkeypatch.setattr(flower_patches, "monotonic", lambda now=now: now)
        getattr(SqlCoreState, TARGET)(now)
    assert searches == [0, 1, 2.25, 9]


def test_a_missing_target_skips_the_patch(monkeypatch, capsys):
    monkeypatch.delattr(SqlCoreState, TARGET)
    flower_patches.patch_superlink()
    assert "runs without fedlocal's patch" in capsys.readouterr().err
    assert not hasattr(SqlCoreState, TARGET)
