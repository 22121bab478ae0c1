"""Sites make their own keys, pin a roster, and are added and revoked."""

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.folders import list_public_key_files, list_site_names
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.manager import RunManager
from fedlocal.flower.deploy.membership import list_original_sites
from fedlocal.flower.deploy.submissions import (
    SUBMITTED,
    Submission,
    load_submissions,
    locate_submission,
    save_submission,
)
from fedlocal.flower.protocol.roster import load_roster
from fedlocal.flower.protocol.sites import Site, save_sites
from fedlocal.utils.files.folder_lock import lock_folder
from tests.support.deploy.commands import called
from tests.support.deploy.rules import ANY_APP, set_rules

pytestmark = pytest.mark.extended

NAMES = ["west", "north", "south"]
LINK = Path("d/superlink")
ROSTER = LINK / "roster.json"


@pytest.fixture
def command(capsys, tmp_path, monkeypatch):
    """Runs a command in a deployment with three admitted sites, and checks its exit code."""

    def run(line, code=0):
        found, output = called(capsys, *line.split())
        assert found == code, output
        return output

    monkeypatch.chdir(tmp_path)
    run("init d --host 127.0.0.1 link.example.org --port 8123")
    for name in NAMES:
        run(f"request {name}")
    run(f"admit {LINK} " + " ".join(f"{name}/request.json" for name in NAMES))
    return run


def test_only_public_files_travel_and_all_sites_see_one_fingerprint(command):
    assert "has pinned no roster" in command("supernode north --dry-run", 2)
    for partition, name in enumerate(NAMES):
        assert load_roster(ROSTER).fingerprint in command(f"pin {name} {ROSTER}")
        assert load_roster(ROSTER).fingerprint in command(f"pin {name}")
        settings = load_node_settings(Path(name))
        assert settings.superlink == "127.0.0.1:8123"
        assert settings.node_config["partition-id"] == partition
        assert Path(name, "ca.crt").read_bytes() == (LINK / "ca.crt").read_bytes()
    private = [f for f in Path().rglob("*.*") if "PRIVATE" in f.read_text()]
    own = {f"{name}/node.key" for name in NAMES}
    assert {*map(str, private)} == {"d/ca.key", f"{LINK}/server.key", *own}
    assert {file.stat().st_mode & 0o777 for file in private} == {0o600}
    assert "site-name" in command("supernode north --dry-run")
    assert "none failed" in command("doctor d")


def test_the_fingerprint_covers_names_keys_order_and_authority(command):
    roster = json.loads(ROSTER.read_text())
    a, b, c = roster["sites"]
    swapped = [a, b | {"key": c["key"]}, c | {"key": b["key"]}]
    others = [[b, a, c], [a, b], [a, b, c | {"name": "east"}], swapped]
    found = set()
    for change in ({}, {"authority": "another"}, *({"sites": sites} for sites in others)):
        ROSTER.write_text(json.dumps(roster | change))
        found.add(load_roster(ROSTER).fingerprint)
    assert len(found) == 6
    assert "under the name south, and not north" in command(f"pin north {ROSTER}", 2)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "north"}, "site north has another key"),
        ({"name": "North"}, "two sites have the name north"),
        ({"name": "../east"}, "a site's name has up to 50"),
        ({"key": "abc"}, "is not a public key"),
        ({"key": None}, "as a site's request"),
    ],
)
def test_a_bad_request_changes_nothing(command, change, message):
    command("request east")
    file, before = Path("east/request.json"), ROSTER.read_text()
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    assert message in command(f"admit {LINK} {file}", 2)
    assert ROSTER.read_text() == before and len(list_public_key_files(LINK)) == 3
    assert "does not have this site's key" in command(f"pin east {ROSTER}", 2)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("admit d north/request.json", "give the folder named superlink"),
        (f"admit {LINK} {ROSTER}", "it lacks a name or a key"),
        ("pin north north/request.json", "it lists no sites"),
        ("describe north/request.json west/request.json", "it describes no columns"),
        ("hash north", "north is not an app's folder"),
    ],
)
def test_the_wrong_file_or_folder_is_named(command, line, message):
    assert message in command(line, 2)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_that_windows_has_saved(command, encoding):
    expected = load_roster(ROSTER).fingerprint
    for file, line in ((ROSTER, "pin north"), (Path("west/request.json"), f"admit {LINK}")):
        Path("saved").write_text(file.read_text(), encoding, newline="\r\n")
        assert expected in command(f"{line} saved")


def test_a_node_says_which_rules_it_has(command):
    command(f"pin north {ROSTER}")
    built_in = command("hash").strip()
    assert f"apps {built_in[:12]};" in command("supernode north --dry-run")
    set_rules(Path("north"), ANY_APP)
    assert "may run any code" in command("supernode north --dry-run")
    set_rules(Path("north"), None)
    refusal = command("supernode north --dry-run", 2).splitlines()
    assert refusal[-2:] == ["[allow]", f'apps = ["{built_in}"]']
    with Path("north/node.toml").open("a") as file:
        file.write("\n".join(refusal[-2:]))
    assert f"apps {built_in[:12]};" in command("supernode north --dry-run")
    rules = f"apps = ['{'a' * 64}']\nsecure_aggregation = true"
    Path("north/node.toml").write_text(f"[node-config]\n{rules}")
    assert "rules follow a line [allow]" in command("supernode north --dry-run", 2)
    Path("north/node.toml").write_text(f"[node-config]\n[allow]\n{rules}")
    assert "aaaa; secure aggregation required" in command("supernode north --dry-run")


def test_a_key_is_neither_overwritten_nor_shared(command):
    assert "nothing is overwritten" in command("request north", 2)
    command(f"admit {LINK} north/request.json")
    Path("copy.json").write_text(Path("north/request.json").read_text().replace("north", "east"))
    assert "north and east have the same key" in command(f"admit {LINK} copy.json", 2)
    assert list_site_names(LINK) == NAMES


def test_a_revoked_key_is_unregistered_when_the_superlink_starts(command):
    key, calls = (LINK / "nodes/west.pub").read_bytes(), []
    output = command(f"revoke {LINK} west")
    assert "no SuperLink is running" in output and "needs at least 3 sites" in output
    assert list_site_names(LINK) == [file.stem for file in list_public_key_files(LINK)] == NAMES[1:]
    assert "this key was revoked" in command(f"admit {LINK} west/request.json", 2)
    assert "there is no site west" in command(f"revoke {LINK} west", 2)
    RunManager(
        LINK, SimpleNamespace(update_nodes=lambda *keys: calls.append(keys))
    ).poll_submissions()
    assert calls == [([], [ssh_to_pem(key)])]
    command("request again --name west")
    command(f"admit {LINK} again/request.json")
    assert list_site_names(LINK) == ["north", "south", "west"]


def test_a_superlink_that_restarts_itself_registers_the_present_sites(command, monkeypatch):
    registered = []

    def supervise(program, register):
        registered.append([Path(word).stem for word in register.command if word.endswith(".pub")])
        if len(registered) > 1:
            return 0
        command(f"revoke {LINK} west")
        locate_submission(LINK, "run").mkdir(parents=True)
        save_submission(LINK, Submission("run", [], ""))
        return 1

    monkeypatch.setattr("fedlocal.flower.deploy.command.supervise", supervise)
    monkeypatch.setattr("fedlocal.flower.deploy.command._STARTING_SECONDS", 0)
    monkeypatch.setattr("fedlocal.flower.deploy.manager.manage_runs_in_background", nullcontext)
    assert "starts again" in command(f"superlink {LINK}")
    assert [*map(set, registered)] == [{*NAMES}, {"north", "south"}]


def test_sites_change_only_between_runs_and_a_run_keeps_its_sites(command, tmp_path):
    locate_submission(LINK, "run").mkdir(parents=True)
    save_submission(LINK, Submission("run", [], ""))
    assert "only between runs" in command(f"revoke {LINK} west", 2)
    save_submission(LINK, Submission("run", [], "", "stopped"))
    command(f"revoke {LINK} west")
    save_sites(tmp_path, [*map(Site, NAMES)])
    assert list_original_sites(LINK, tmp_path) == NAMES[1:]
    (tmp_path / "metrics.csv").write_text("round\n1\n")
    assert list_original_sites(LINK, tmp_path) == NAMES


def test_the_operator_learns_which_roster_a_secure_run_needs(command):
    def submit(settings, state="stopped", code=0):
        with lock_folder(LINK / SUBMITTED):
            output = command(f"run {LINK} --folder r --detach {settings}", code)
        (submission,) = load_submissions(LINK)
        assert submission.is_active == (code == 0)
        submission.state = state
        save_submission(LINK, submission)
        return output

    secure, first = "runtime.secure_aggregation=true", load_roster(ROSTER).fingerprint
    (LINK / SUBMITTED).mkdir()
    assert "pinned" not in submit(secure)
    save_sites(Path("r"), [*map(Site, NAMES)])
    Path("r/metrics.csv").write_text("round\n1\n")
    command("request east")
    advice = f"sites west, north, south have pinned {LINK}/rosters/{first}.json"
    assert advice in command(f"admit {LINK} east/request.json") and advice in submit(secure)
    lost = "cannot continue after the revocation of site south"
    assert lost in command(f"revoke {LINK} south") and lost in submit(secure, "finished", code=2)
    assert lost not in submit(secure, "finished")
    assert lost in submit(f"{secure} rounds=9", code=2)
    assert lost not in submit("rounds=9")


def test_a_site_sees_which_keys_a_new_roster_changes(command):
    assert "last pinned" not in command(f"pin north {ROSTER}") + command(f"pin north {ROSTER}")
    command(f"revoke {LINK} west south")
    command("request again --name west")
    command(f"admit {LINK} again/request.json")
    output = command(f"pin north {ROSTER}")
    assert "added since the last pinned roster: west\n" in output
    assert "removed since the last pinned roster: west, south\n" in output
    Path("north/roster.json").write_text("{")
    assert load_roster(ROSTER).fingerprint in command(f"pin north {ROSTER}")


def test_a_deployment_of_init_gains_a_site(command, deployment):
    command(f"admit {deployment}/superlink north/request.json")
    command(f"pin {deployment}/nodes/1 {deployment}/superlink/roster.json")
    config = load_node_settings(deployment / "nodes/1").node_config
    assert [config[key] for key in ("site-name", "partition-id", "num-partitions")] == ["1", 1, 3]
    assert "none failed" in command(f"doctor {deployment}")
