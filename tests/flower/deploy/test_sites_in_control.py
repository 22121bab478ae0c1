"""Own keys, rules and secure aggregation together, on test hosts with TLS."""

import json
import shutil
import sqlite3
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from tests.support.deploy.hosts import ADDRESS, LINK, deployed_hosts
from tests.support.deploy.jobs import TABLES, summary
from tests.support.deploy.rules import set_rules
from tests.support.flower.lab import NAMES, Lab
from tests.support.flower.ruled_lab import PUBLIC, compute_filter_epsilon, write_budget
from tests.support.flower.site_numbers import find_numbers, record_numbers

pytestmark = [pytest.mark.integration, pytest.mark.slow]

RUN = "strategy=scaffold rounds=8 batch_size=8 dtype=float32"
SECURE = "runtime.secure_aggregation=true"
# The SuperLink deletes the content of a message after its delivery. This keeps a copy.
RECORDER = """
CREATE TABLE recorded (content BLOB);
CREATE TRIGGER recorder AFTER UPDATE OF content ON objects
BEGIN INSERT INTO recorded VALUES (NEW.content); END;
"""


def typed(hosts, host, line):
    assert hosts.wait(hosts.command(host, *line.split(), log="setup")) == 0
    return hosts.log("setup").splitlines()[-1]


def set_up_with_own_keys(hosts, requires_masks, limits=""):
    """Do the steps of the guides to site keys and rules; west joins a running SuperLink."""
    link = hosts.home / LINK
    shutil.rmtree(link / "superlink")
    typed(hosts, LINK, f"init deployment --host {ADDRESS}")
    shutil.move(link / "deployment/superlink", link)
    for name in NAMES:
        shutil.rmtree(hosts.home / name / name)
        typed(hosts, name, f"request {name}")
        shutil.copy(hosts.home / name / name / "request.json", link / f"{name}.json")
    typed(hosts, LINK, "admit superlink north.json south.json")
    hosts.start(LINK)
    hosts.until(lambda: "node south: registered" in hosts.log(LINK))
    typed(hosts, LINK, "admit superlink west.json")
    app = typed(hosts, "north", "hash")
    for name in NAMES:
        shutil.copy(link / "superlink/roster.json", hosts.home / name)
        typed(hosts, name, f"pin {name} roster.json")
    # South has no rules.
    for name in ("north", "west"):
        required = json.dumps(name == requires_masks)
        rules = f'apps = ["{app}"]\nsecure_aggregation = {required}\n{limits}'
        set_rules(hosts.home / name / name, rules)
    hosts.start(*NAMES)


def test_a_secure_run_survives_kills_and_a_site_is_revoked(place):
    with deployed_hosts(place, has_tables=True) as hosts:
        set_up_with_own_keys(hosts, requires_masks="north")
        words = f"run superlink --folder 1 {TABLES} {RUN} {SECURE}".split()
        run = hosts.command(LINK, *words, log="run")
        for done, host in ((2, "west"), (5, LINK)):
            hosts.until(lambda done=done: hosts.rounds_done("1") >= done or run.poll())
            assert run.poll() is None
            hosts.kill(host, spared=run.pid)
        assert hosts.wait(run) == 0 and "resuming after round" in hosts.log("run")

        plain = f"run superlink --folder 2 {TABLES} rounds=1".split()
        code, output = hosts.call(*plain)
        assert code == 1 and "site north" in output and "allow.secure_aggregation" in output
        code, output = hosts.call(*plain, SECURE, "evaluate.clients=true")
        entry = json.loads((place / "west/west/audit.jsonl").read_text().splitlines()[-1])
        assert code == 1 and "allow.scores" in output and "allow.scores" in entry["refusal"]
        hosts.supervised.remove("north")
        typed(hosts, LINK, "revoke superlink north")
        assert hosts.wait(hosts.services["north"], 180) != 0
        status = json.loads(hosts.call("status", "superlink", "--json")[1])
        assert [(s["name"], s["connected"]) for s in status["sites"]] == [
            (n, True) for n in NAMES[1:]
        ]
        assert hosts.call(*plain, "K=2")[0] == 0
        assert [one["rows"] for one in summary(place / LINK / "2")["sites"]] == [30, 20]

    (lab := Lab(place / "undisturbed")).pin_keys()
    lab.run(f"{RUN} {SECURE} device=cpu")
    assert summary(place / LINK / "1")["params_sha256"] == lab.summary()["params_sha256"]
    lab.folder = place / "plain"
    lab.run(f"{RUN} device=cpu batch_order=round")
    models = (
        load_file(one / "model.safetensors") for one in (lab.folder, place / "west/west/models/1")
    )
    torch.testing.assert_close(*models, rtol=0, atol=1e-6)


def test_the_superlink_stores_no_number_of_a_single_site(place, monkeypatch):
    (lab := Lab(place / "twin")).pin_keys()
    numbers = record_numbers(monkeypatch)

    def share_found(folder, masks):
        """Run on the hosts, and search for the numbers of the same run in this process."""
        line = f"strategy=scaffold rounds=2 batch_size=8 dtype=float64 device=cpu {masks}"
        assert hosts.call(*f"run superlink --folder {folder} {TABLES} {line}".split())[0] == 0
        numbers.clear()
        lab.folder = lab.home / folder
        lab.run(line)
        assert summary(place / LINK / folder)["params_sha256"] == lab.summary()["params_sha256"]
        assert len(numbers) > 50
        with closing(sqlite3.connect(database, timeout=60)) as connection:
            pieces = [content for (content,) in connection.execute("SELECT * FROM recorded")]
        pieces.append(hosts.log(LINK).encode())
        return len(find_numbers(numbers, place / LINK, pieces)) / len(numbers)

    with deployed_hosts(place, has_tables=True) as hosts:
        set_up_with_own_keys(hosts, requires_masks=None)
        database = place / LINK / "superlink/state.db"
        with closing(sqlite3.connect(database, timeout=60)) as connection:
            connection.executescript(RECORDER)
        assert share_found("masked", SECURE) == 0
        assert share_found("plain", "") > 0.9


def test_a_site_refuses_the_round_that_would_pass_its_budget(place):
    with deployed_hosts(place, has_tables=True) as hosts:
        set_up_with_own_keys(hosts, "north", write_budget(8))
        for folder in (LINK, "north/north", "west/west"):
            (place / folder / "public.json").write_text(json.dumps(PUBLIC))
        line = (
            "run superlink --folder 1 dataset=on_nodes dataset.preparation=public.json K=3 H=10"
            f" rounds=20 batch_size=8 model=logistic privacy=example privacy.noise=2 {SECURE}"
        )
        code, output = hosts.call(*line.split())
        hosts.wait(hosts.command("west", "doctor", "west", log="doctor"))
    spent = [compute_filter_epsilon(4, (2, 8 / 20, 10 * rounds)) for rounds in range(1, 21)]
    done = sum(epsilon <= 8 for epsilon in spent)
    assert code == 0 and f"the run ends after round {done}: site west refuses" in output
    assert summary(place / LINK / "1")["round"] == done > 1
    assert f"epsilon {spent[done - 1]:.4g} of 8 is spent" in hosts.log("doctor")
    assert len(fedlocal.predict(place / "west/west/models/1", place / "west/train.csv")) == 20
