"""Deployments on test hosts with TLS that need nobody to look after them."""

import json
import os
import sqlite3
import time
from contextlib import closing, suppress

import numpy as np
import pandas as pd
import psutil
import pytest

import fedlocal
from fedlocal import __version__
from fedlocal.flower.deploy.allow.rules import compute_app_hash
from tests.support.deploy.hosts import LINK, deployed_hosts
from tests.support.deploy.jobs import (
    DIGITS,
    TABLES,
    assert_bits_of_simulation,
    summary,
)
from tests.support.deploy.rules import set_rules
from tests.support.flower.lab import NAMES, Lab

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_a_network_cut_a_killed_site_and_a_killed_superlink_change_no_bit(place):
    overrides = f"{DIGITS} rounds=8"
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, *NAMES)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        run = hosts.command(
            LINK, "run", "superlink", "--folder", "1", *overrides.split(), log="run"
        )
        hosts.until(lambda: hosts.rounds_done("1") >= 1)
        hosts.plug(LINK, False)
        hosts.until(lambda: "waits for site" in hosts.log("run"))
        hosts.plug(LINK, True)
        hosts.until(lambda: hosts.rounds_done("1") >= 3)
        hosts.kill("south")
        hosts.until(lambda: hosts.rounds_done("1") >= 5)
        hosts.kill(LINK, spared=run.pid)
        assert hosts.wait(run) == 0
        assert "resuming after round" in hosts.log("run")
        assert "every site took part in all 8 rounds" in hosts.log("run")
    assert_bits_of_simulation(place / LINK / "1", overrides)


def test_a_real_order_survives_a_cut_site_and_a_killed_superlink(place):
    overrides = f"{DIGITS} strategy=async_local_sgd strategy.momentum=0.9 uplink=topk rounds=12"
    words = ["--folder", "1", "runtime.arrivals=real", *overrides.split()]
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, *NAMES)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        run = hosts.command(LINK, "run", "superlink", *words, log="run")
        hosts.until(lambda: hosts.rounds_done("1") >= 2)
        hosts.plug("west", False)
        hosts.until(lambda: hosts.rounds_done("1") >= 5)
        hosts.plug("west", True)
        hosts.until(lambda: hosts.rounds_done("1") >= 7)
        hosts.kill(LINK, spared=run.pid)
        assert hosts.wait(run) == 0
        assert "resuming after round" in hosts.log("run")
    folder = place / LINK / "1"
    assert "reset" not in (folder / "arrivals.csv").read_text()
    assert_bits_of_simulation(folder, f"{overrides} clock=arrivals clock.path={folder}")


def test_a_run_survives_a_locked_database_and_a_superlink_that_is_stopped(place):
    """Nothing restarts the programs here, unless they were stopped on purpose."""
    overrides = f"{DIGITS} rounds=6"
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, *NAMES, supervised=False)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        run = hosts.command(
            LINK, "run", "superlink", "--folder", "1", *overrides.split(), log="run"
        )
        hosts.until(lambda: hosts.rounds_done("1") >= 1)
        with closing(sqlite3.connect(place / LINK / "superlink/state.db", timeout=60)) as database:
            database.execute("BEGIN IMMEDIATE")
            time.sleep(20)
        assert "database is locked" in hosts.log(LINK)
        hosts.until(lambda: hosts.rounds_done("1") >= 3)
        hosts.services[LINK].terminate()
        assert hosts.wait(hosts.services[LINK]) == 0 and hosts.pids(LINK) == [run.pid]
        hosts.start(LINK, supervised=False)
        assert hosts.wait(run) == 0
    assert_bits_of_simulation(place / LINK / "1", overrides)


def test_a_late_site_a_stop_and_personalized_models(place):
    late = ["--folder", "runs/1", *TABLES.split(), "strategy=fedavg", "runtime.min_nodes=2"]
    with deployed_hosts(place, has_tables=True) as hosts:
        hosts.start(LINK, "north", "south")
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        assert hosts.call("run", "superlink", "--detach", *late, "rounds=500")[0] == 0
        hosts.until(lambda: hosts.rounds_done("runs/1") >= 1)
        status = json.loads(hosts.call("status", "superlink", "--json")[1])
        sites = [(one["name"], one["connected"], one["version"]) for one in status["sites"]]
        assert sites == [*zip(NAMES, [True, True, False], [__version__] * 2 + [None], strict=True)]
        assert status["runs"][0]["state"] == "running" and status["runs"][0]["round"] >= 1

        hosts.start("west")
        metrics = place / LINK / "runs/1/metrics.csv"
        hosts.until(lambda: 3 in pd.read_csv(metrics)["answered"].tolist())
        code, output = hosts.call("stop", "superlink")
        done, rows = hosts.rounds_done("runs/1"), place / "west/train.csv"
        assert code == 0 and f"has stopped after round {done}" in output
        stopped = fedlocal.predict(place / "west/west/models/1", rows)
        assert stopped.equals(fedlocal.predict(place / LINK / "runs/1", rows))
        assert hosts.call("run", "superlink", *late, f"rounds={done + 1}")[0] == 0
        north, _, west = summary(place / LINK / "runs/1")["sites"]
        assert 0 < west["rounds"] < north["rounds"] == done + 1 and west["rows"] == 20

        code, output = hosts.call("run", "superlink", "--folder", "runs/2", "stratgy=fedper")
        assert code == 1 and "strategy" in output and "Traceback" not in output
        personal = [*TABLES.split(), "strategy=fedper", "rounds=1"]
        assert hosts.call("run", "superlink", "--folder", "runs/2", *personal)[0] == 0
    answers = [fedlocal.predict(place / name / name / "models/2", rows) for name in NAMES]
    assert len({tuple(one["probability of ill"]) for one in answers}) == 3


def test_a_private_run_with_own_code_is_resumed_and_charged_for_it(place):
    own = "strategy=own strategy._target_=mine.method privacy=example privacy.noise=2 rounds=4"
    with deployed_hosts(place, has_tables=True) as hosts:
        (app := place / LINK / "app").mkdir()
        code = "import strategies\ndef method(lr, period): return strategies.fedavg(lr, period)"
        (app / "mine.py").write_text(code)
        for name in NAMES:
            set_rules(place / name / name, f"apps = ['{compute_app_hash(app)}']")
        hosts.start(LINK, *NAMES, supervised=False)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        words = "--folder", "1", "--app", "app", "batch_size=8", *TABLES.split(), *own.split()
        run = hosts.command(LINK, "run", "superlink", *words, log="run")
        hosts.until(lambda: hosts.rounds_done("1") >= 2 or run.poll() is not None)
        # The restart must use the code as it was submitted.
        (app / "mine.py").unlink()
        hosts.services[LINK].terminate()
        assert hosts.wait(hosts.services[LINK]) == 0
        hosts.start(LINK, supervised=False)
        assert hosts.wait(run) == 0
    lab = Lab(place / "uninterrupted")
    lab.run("privacy=example privacy.noise=2 rounds=5")
    assert summary(place / LINK / "1")["epsilon"] == pytest.approx(lab.summary()["epsilon"])


def megabytes(hosts, host):
    """Memory of the host's lasting processes, and the size of its folder."""
    memory = 0
    for pid in hosts.pids(host):
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            # The launcher forks a process for every message.
            if process.cmdline() != psutil.Process(process.ppid()).cmdline():
                memory += process.memory_info().rss
    disk = 0
    for path in (hosts.home / host).rglob("*"):
        with suppress(FileNotFoundError):
            disk += path.stat().st_size
    return memory / 1e6, disk / 1e6


def test_600_rounds_of_a_megabyte_fill_neither_memory_nor_disk(place, monkeypatch):
    """Compares the 90th percentiles of rounds 301 to 400 and 501 to 600, which are 200 apart.

    Before that, the free space that a SuperNode keeps in its heap still grows, by up to 50 MB. The
    processes release that space once a minute, so a median would depend on when they do.
    """
    # The hosts must collect garbage as users' processes do, not as `sitecustomize.py` sets it.
    paths = [
        one for one in os.environ["PYTHONPATH"].split(os.pathsep) if not one.endswith("startup")
    ]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    overrides = "strategy=vrl_sgd K=3 H=1 model.hidden=[3400] rounds=601 device=cpu".split()
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, *NAMES)
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        assert hosts.call("run", "superlink", "--detach", "--folder", "1", *overrides)[0] == 0
        samples = []
        for number in range(1, 601):
            hosts.until(lambda number=number: hosts.rounds_done("1") >= number)
            samples.append([megabytes(hosts, host) for host in (LINK, *NAMES)])
    earlier, later = np.percentile([samples[300:400], samples[500:]], 90, axis=1)
    growth = (later - earlier) / 2
    print(pd.DataFrame(growth, [LINK, *NAMES], ["memory", "disk"]))
    assert (growth < 5).all()
