"""Test the reports of the sites' updates and open requests, and of a full disk."""

import errno
import json

import pytest

from fedlocal.flower.protocol.sites import SiteActivity, load_site_activity
from fedlocal.flower.server import site_registry
from fedlocal.settings.errors import ConfigError
from tests.support.flower.delays import Killed, delay_replies, kill_at_update

pytestmark = pytest.mark.extended


def watch_saves(monkeypatch, watch):
    save = site_registry.save_sites

    def save_and_watch(folder, *args):
        save(folder, *args)
        watch(load_site_activity(folder))

    monkeypatch.setattr(site_registry, "save_sites", save_and_watch)


@pytest.mark.parametrize(
    ("method", "updates"), [("mime", 1), ("async_local_sgd runtime.arrivals=real", 0)]
)
def test_only_the_slow_sites_request_stays_open(lab, monkeypatch, method, updates):
    seen = []
    watch_saves(monkeypatch, seen.append)
    delay_replies(lab, monkeypatch, west=100)
    lab.run(f"rounds=1 strategy={method}")
    assert any([*one.open_since] == ["west"] and "north" in one.updates for one in seen)
    assert seen[-1].updates.get("west", 0) == updates and not seen[-1].open_since
    assert sum(seen[-1].updates.values()) == 3


def test_masked_updates_count(lab):
    lab.pin_keys()
    lab.run("rounds=2 runtime.secure_aggregation=true")
    assert load_site_activity(lab.folder) == SiteActivity(dict.fromkeys(lab.names, 2))


def test_a_run_of_an_earlier_version_shows_no_partial_count(lab):
    kill_at_update(lab, 4)
    with pytest.raises(Killed):
        lab.run("rounds=2")
    file = lab.folder / "sites.json"
    stored = json.loads(file.read_text())
    del stored["activity"]
    file.write_text(json.dumps(stored))
    lab.run("rounds=2")
    assert load_site_activity(lab.folder).updates is None


@pytest.mark.parametrize("rounds_done", [0, 1])
def test_the_advice_after_a_full_disk_works(lab, rounds_done):
    def fill_disk():
        raise OSError(errno.ENOSPC, "full")

    lab.events[rounds_done] = fill_disk
    with pytest.raises(ConfigError, match=r"left on device\. Fix this, then repeat the command"):
        lab.run("rounds=2")
    lab.run("rounds=2")
    assert load_site_activity(lab.folder) == SiteActivity(dict.fromkeys(lab.names, 2))
