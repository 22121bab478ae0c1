"""`doctor` and a node reach the SuperLink through the proxy in HTTPS_PROXY."""

import os
import subprocess
import sys
import time
from threading import Thread

import pytest

from fedlocal.flower.deploy.checks import check_reachable, fetch_superlink_info
from fedlocal.flower.deploy.proxy_server import STARTING_SECONDS
from tests.support.deploy import http_proxy
from tests.support.deploy.hosts import ADDRESS, LINK, deployed_hosts, ip
from tests.support.deploy.http_proxy import LOGIN, build_proxy
from tests.support.deploy.jobs import DIGITS, assert_bits_of_simulation
from tests.support.flower.lab import NAMES

HOST = "127.0.0.1"


@pytest.fixture
def ports(deployment, superlink_like, monkeypatch):
    """The ports of a SuperLink and of a proxy that leads to it."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with superlink_like(deployment / "superlink") as port:
        with build_proxy((HOST, 0), (HOST, port)) as proxy:
            Thread(target=proxy.serve_forever, args=(0.01,)).start()
            yield port, proxy.server_port
            proxy.shutdown()


def test_doctor_uses_the_proxy(deployment, ports, monkeypatch):
    superlink, proxy = f"localhost:{ports[0]}", f"{HOST}:{ports[1]}"
    monkeypatch.setenv("HTTPS_PROXY", f"http://{LOGIN}@{proxy}")
    assert check_reachable(superlink) == f"the HTTP proxy {proxy}, for {superlink}"
    assert check_reachable(superlink, is_encrypted=False) == superlink
    assert fetch_superlink_info(superlink, deployment / "ca.crt").software
    monkeypatch.setenv("HTTPS_PROXY", proxy)
    with pytest.raises(OSError, match="the HTTP proxy answers '407"):
        fetch_superlink_info(superlink, deployment / "ca.crt")


@pytest.mark.parametrize("host", ["localhost", HOST])
def test_loopback_and_excluded_hosts_are_reached_directly(deployment, ports, monkeypatch, host):
    monkeypatch.setenv("HTTPS_PROXY", f"{HOST}:{ports[1]}")
    monkeypatch.setenv("NO_PROXY", "localhost")
    assert check_reachable(superlink := f"{host}:{ports[0]}") == superlink
    assert fetch_superlink_info(superlink, deployment / "ca.crt").software


@pytest.mark.parametrize("url", [f"http://{LOGIN}@{HOST}:secret", f"ftp://{LOGIN}@{HOST}:{{}}"])
def test_an_invalid_proxy_is_reported_without_its_password(deployment, ports, monkeypatch, url):
    monkeypatch.setenv("HTTPS_PROXY", url.format(ports[1]))
    with pytest.raises((OSError, ValueError), match="correct HTTPS_PROXY") as caught:
        check_reachable(superlink := f"localhost:{ports[0]}")
        fetch_superlink_info(superlink, deployment / "ca.crt")
    assert "secret" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.integration
def test_a_site_behind_a_proxy_trains_returns_after_a_kill_and_ends_when_revoked(place):
    overrides, gateway = f"{DIGITS} rounds=3", "10.77.0.9"
    with deployed_hosts(place, has_tables=False) as hosts:
        ip("-n", hosts.namespace("west"), "route", "add", "prohibit", ADDRESS)
        ip("-n", switch := hosts.namespace("switch"), "addr", "add", f"{gateway}/24", "dev", "br0")
        program = sys.executable, "-P", http_proxy.__file__, gateway, "3128", ADDRESS, "8000"
        proxy = subprocess.Popen(["ip", "netns", "exec", switch, *program])
        hosts.start(LINK, supervised=False)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        started = time.monotonic()
        assert hosts.wait(hosts.command("west", "doctor", "west", log="direct")) == 1
        hosts.variables["west"] = {"HTTPS_PROXY": f"http://{LOGIN}@{gateway}:3128"}
        assert hosts.wait(hosts.command("west", "doctor", "west", log="doctor")) == 0
        hosts.start(*NAMES, supervised=False)

        # The kill must come so late that its refusals outlast the SuperLink's start.
        hosts.until(lambda: time.monotonic() > started + STARTING_SECONDS / 2)
        run = hosts.command(LINK, *f"run superlink --folder 1 {overrides}".split(), log="run")
        hosts.until(lambda: hosts.log("west").count("Receiving: train") >= 2 or run.poll())
        hosts.kill("west")
        hosts.start("west", supervised=False)
        hosts.until(lambda: run.poll() is not None or hosts.services["west"].poll(), 300)
        assert run.poll() == 0 and hosts.log("west").count("SuperNode ID") == 2

        assert hosts.call("revoke", "superlink", "west")[0] == 0
        assert hosts.wait(hosts.services["west"], 180) != 0
        hosts.start("west", supervised=False)
        assert hosts.wait(hosts.services["west"], 60) != 0 and "[code: 2004]" in hosts.log("west")
    proxy.wait()
    assert_bits_of_simulation(place / LINK / "1", overrides)
