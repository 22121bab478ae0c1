"""A model of 12 MB crosses links of 0.5 Mbit/s, on test hosts with TLS."""

import json

import pytest

from tests.support.deploy.hosts import LINK, deployed_hosts
from tests.support.flower.lab import NAMES

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TASK = "K=3 H=1 partition=iid device=cpu model.hidden=[1700,1700] runtime=flower"


def submit(hosts, overrides):
    hosts.start(LINK, *NAMES)
    hosts.until(lambda: all("SuperNode ID" in hosts.log(name) for name in NAMES))
    words = f"run superlink --detach --folder run {TASK} {overrides}".split()
    assert hosts.call(*words)[0] == 0


def read_status(hosts, key):
    status = json.loads(hosts.call("status", "superlink", "--json")[1])
    return [site[key] for site in status["sites"]]


@pytest.mark.parametrize("method", ["fedavg", "async_local_sgd runtime.arrivals=real"])
def test_no_transfer_restarts_and_no_site_counts_as_absent(place, method):
    with deployed_hosts(place, has_tables=False) as hosts:
        # A short queue drops packets, and a long one delays the heartbeats.
        for name, queue_ms in zip(NAMES, (50, 500, 3000), strict=True):
            hosts.limit(name, up_kbit=500, down_kbit=500, queue_ms=queue_ms)
        submit(hosts, f"rounds=2 strategy={method}")
        hosts.until(lambda: hosts.rounds_done("run"), 900)
        assert read_status(hosts, "updates") == [1, 1, 1]
        events = hosts.log(f"{LINK}/run/events")
        assert "absent" not in events and "has not answered" not in events
        for name in NAMES:
            assert "Connection attempt failed" not in hosts.log(name).partition("Receiving")[2]


def test_a_stalled_upload_holds_up_neither_other_replies_nor_the_timeout(place):
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.limit("north", up_kbit=50)
        # Its reply is complete only after north has announced its own.
        hosts.limit("south", up_kbit=5000)
        submit(hosts, "rounds=2 strategy=fedavg runtime.timeout_seconds=100 runtime.min_nodes=2")
        hosts.until(lambda: hosts.log("south").count("Sent successfully") == 2)
        hosts.until(lambda: read_status(hosts, "updates") == [0, 1, 1], 60)
        assert [*map(bool, read_status(hosts, "request_open_since"))] == [True, False, False]
        hosts.until(lambda: hosts.rounds_done("run"))
        assert "site north has not answered within 100 s" in hosts.log(f"{LINK}/run/events")
        hosts.limit("north", up_kbit=5000)
        hosts.until(lambda: hosts.rounds_done("run") == 2)
        assert read_status(hosts, "updates") == [1, 2, 2]
        # The late upload was ended.
        assert "Failed to send message" in hosts.log("north")
