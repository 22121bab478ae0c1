"""The run manager and the operator's commands, with a SuperLink that is played by the test."""

import json
import tomllib
from pathlib import Path

import pytest

from fedlocal.flower.deploy import command, manager, run_commands
from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.control_api import FlowerRun
from fedlocal.flower.deploy.manager import EXCEPTION_PREFIX, MAX_STARTS, RunManager
from fedlocal.flower.deploy.submissions import (
    SUBMITTED,
    load_submissions,
    locate_submission,
    store_app,
)
from fedlocal.flower.host.event_log import append_event
from fedlocal.flower.protocol.sites import (
    RESUMABLE,
    SUPERLINK_FAILED,
    Site,
    SiteActivity,
    save_sites,
)
from fedlocal.migrations import FORMAT
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.files.run_layout import STOP
from tests.support.deploy.commands import called

pytestmark = pytest.mark.extended


class Played:
    """Flower's side of a SuperLink, with its manager and one run folder."""

    def __init__(self, superlink, folder):
        self.superlink, self.folder = superlink, folder
        self.attempts, self.online, self.hangs = {}, [], False
        self.restart()

    def restart(self):
        self.manager = RunManager(self.superlink, self)
        self.manager._submit = self.submit

    def submit(self, submission):
        run_id = len(self.attempts) + 1
        self.attempts[run_id] = FlowerRun(run_id, submission.folder, "", "")
        return run_id

    def list_runs(self, run_id=None):
        return [one for one in self.attempts.values() if run_id in (None, one.run_id)]

    def is_starting(self, run_id):
        return self.hangs

    def stop(self, run_id):
        self.end("stopped", run_id=run_id)

    def end(self, end, details="", run_id=None):
        run_id = run_id or len(self.attempts)
        self.attempts[run_id] = self.attempts[run_id]._replace(end=end, details=details)

    def stream_log(self, run_id, after):
        rounds = "round 1/9  loss 2\nK=2  round 1/9  loss 2\nK=2  round 2/9  8 kB\n"
        text = f"\x1b[92mINFO \x1b[0m:  noise\nattempt {run_id}\n{rounds}"
        return [] if after else [(text, 1.0)]

    def list_online_keys(self):
        return self.online

    def poll_submissions(self):
        self.manager.poll_submissions()
        return load_submissions(self.superlink)[-1]

    def complete_rounds(self, count):
        rows = [f"{number},{'0.5' * (number == 1)}\n" for number in range(1, count + 1)]
        (self.folder / "metrics.csv").write_text("".join(["round,test_loss\n", *rows, "99,"]))

    def finish(self, divergence=""):
        (self.folder / "summary.json").write_text(json.dumps({"divergence": divergence}))
        self.end("completed")


@pytest.fixture
def link(deployment, tmp_path, monkeypatch, capsys):
    """A running SuperLink with a submitted run."""
    monkeypatch.chdir(tmp_path)
    played = Played(deployment / "superlink", tmp_path / "runs" / "my run")
    monkeypatch.setattr(run_commands, "ControlApi", lambda _: played)
    played.command = ["run", played.superlink, "K=2", "--folder", "runs/my run", "name='a b'"]
    (played.superlink / SUBMITTED).mkdir()
    with lock_folder(played.superlink / SUBMITTED):
        assert called(capsys, *played.command, "--detach")[0] == 0
        yield played


def test_a_submitted_run_is_started_once(link, tmp_path):
    link.poll_submissions()
    submission = link.poll_submissions()
    assert (submission.state, len(link.attempts)) == ("running", 1)
    assert submission.overrides == ["runtime=flower", "K=2", "name='a b'"]
    assert (submission.folder, submission.directory) == (str(link.folder), str(tmp_path))


def test_flower_is_not_asked_about_a_run_that_holds_its_folder(link):
    link.poll_submissions()
    link.end("stopped")
    with lock_folder(link.folder):
        assert link.poll_submissions().state == "running"
    assert link.poll_submissions().state == "stopped"


def test_a_restart_ends_the_earlier_attempt_and_resumes_the_run(link):
    link.poll_submissions()
    link.restart()
    with lock_folder(link.folder):
        assert link.poll_submissions().state == "queued"
    assert link.poll_submissions().state == "running"
    assert [one.end for one in link.list_runs()] == ["stopped", ""]


@pytest.mark.parametrize(
    ("end", "details", "state", "after_restart"),
    [
        ("completed", "", "stopped", "stopped"),
        ("stopped", "", "stopped", "stopped"),
        ("failed", f"{EXCEPTION_PREFIX}K must be positive", "failed", "failed"),
        ("failed", f"{EXCEPTION_PREFIX}no answer. {RESUMABLE}", "failed", "running"),
        ("failed", f"{EXCEPTION_PREFIX}{SUPERLINK_FAILED}: 500", "running", "running"),
        ("failed", "No heartbeat received", "running", "running"),
    ],
)
def test_which_runs_are_started_again(link, end, details, state, after_restart):
    link.poll_submissions()
    link.end(end, details)
    assert link.poll_submissions().state == state
    link.restart()
    assert link.poll_submissions().state == after_restart


def test_only_attempts_without_a_round_are_limited(link):
    for rounds in range(2 * MAX_STARTS):
        link.complete_rounds(rounds)
        assert link.poll_submissions().state == "running"
        link.end("failed", "killed")
    while link.poll_submissions().state == "running":
        link.end("failed", "killed")
    link.restart()
    assert len(link.attempts) == 3 * MAX_STARTS - 1
    assert link.poll_submissions().message.endswith(
        "completed no round; the last ended with: killed"
    )


@pytest.mark.parametrize(("divergence", "code"), [("", 0), ("the loss is nan", 1)])
def test_run_follows_every_attempt_and_tells_how_it_ended(
    link, capsys, monkeypatch, divergence, code
):
    events = iter([lambda: None, link.restart, lambda: link.finish(divergence)])
    monkeypatch.setattr(run_commands, "sleep", lambda _: (next(events)(), link.poll_submissions()))
    found, output = called(capsys, *link.command)
    assert found == code and "noise" not in output
    assert "attempt 1\nround 1/9  loss 2\nround 2/9  8 kB\n" in output
    assert output.count("attempt 1\n") == output.count("attempt 2\n") == 1
    assert output.endswith(f"has failed: {divergence}\n" if divergence else "has finished\n")


def test_run_shows_an_error_once(link, capsys, monkeypatch):
    link.poll_submissions()
    link.stream_log = lambda _, after: [] if after else [("ERROR :   there is no key k\n", 1.0)]
    link.end("failed", f"{EXCEPTION_PREFIX}there is no key k")
    monkeypatch.setattr(run_commands, "sleep", lambda _: link.poll_submissions())
    code, output = called(capsys, *link.command)
    assert code == 1 and "ERROR :   there is no key k\n" in output
    assert output.endswith("has failed\n")


def test_a_folder_takes_one_run_at_a_time(link, capsys):
    code, output = called(capsys, *link.command, "rounds=9")
    assert code == 2 and "is in use by a run with other settings" in output


def test_stop_waits_for_the_run_which_can_be_submitted_again(link, capsys, monkeypatch):
    link.poll_submissions()
    link.complete_rounds(3)
    # The summary is that of a shorter run, which this one was to extend.
    monkeypatch.setattr(run_commands, "sleep", lambda _: (link.finish(), link.poll_submissions()))
    code, output = called(capsys, "stop", link.superlink)
    assert code == 0 and output.endswith("has stopped after round 3\n")
    assert not (link.folder / STOP).exists()
    called(capsys, *link.command, "--detach")
    assert link.poll_submissions().state == "running"


def test_stop_keeps_a_run_that_lacked_sites_from_resuming(link, capsys):
    link.poll_submissions()
    link.end("failed", f"{EXCEPTION_PREFIX}{RESUMABLE}")
    link.poll_submissions()
    assert "will not resume by itself" in called(capsys, "stop", link.superlink)[1]
    link.restart()
    assert link.poll_submissions().state == "failed"


def test_status_shows_the_run_and_every_site(link, capsys):
    link.poll_submissions()
    link.complete_rounds(2)
    (link.folder / "origin.json").write_text(
        json.dumps({"format": FORMAT, "config": {"rounds": 7}})
    )
    sites = [Site("0", version="0.5.0", last_answer="2027-01-02T03:04:05+00:00"), Site("1")]
    sites[1].is_awaited = True
    save_sites(link.folder, sites, None, SiteActivity({"0": 2}, {"0": "2027-01-02T03:04:06+00:00"}))
    link.online = [ssh_to_pem((link.superlink / "nodes/0.pub").read_bytes())]
    assert called(capsys, "status", link.superlink)[1].splitlines()[-7:] == [
        f"run {link.folder}: running, 2 of 7 rounds done",
        "  test_loss 0.5",
        "  waiting for 1",
        "",
        "site  connected  last answer                version  updates  request open since",
        "0     yes        2027-01-02T03:04:05+00:00  0.5.0    2        2027-01-02T03:04:06+00:00",
        "1     no         never                      -        0        -",
    ]
    link.end("failed", f"{EXCEPTION_PREFIX}an error")
    link.poll_submissions()
    capsys.readouterr()
    site = json.loads(called(capsys, "status", link.superlink, "--json")[1])["sites"][0]
    assert (site["updates"], site["request_open_since"]) == (2, None)


def test_without_a_superlink_run_says_how_to_start_it(deployment, capsys, monkeypatch):
    monkeypatch.setattr(run_commands, "STARTING_SECONDS", 0)
    code, output = called(capsys, "run", deployment / "superlink")
    assert code == 2 and "start it with `fedlocal-deploy superlink " in output
    assert "the SuperLink is not running" in called(capsys, "status", deployment / "superlink")[1]


def test_a_damaged_submission_is_named_and_does_not_stop_the_others(link, capsys):
    damaged = locate_submission(link.superlink, "other") / "submission.json"
    damaged.parent.mkdir()
    damaged.write_text("{")
    assert link.poll_submissions().state == "running" and str(damaged) in capsys.readouterr().err


def test_an_app_is_stored_without_environments_and_data(tmp_path):
    names = ["mine.py", "conf/a.yaml", "rows.csv", ".git/x.py", "env/pyvenv.cfg", "env/x.py"]
    for name in names:
        (tmp_path / "app" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "app" / name).touch()
    (tmp_path / "app/pyproject.toml").write_text('[tool.flwr.app.config]\nmine = 1\nfolder = ""')
    store_app(tmp_path / "app", stored := tmp_path / "stored")
    found = {path.relative_to(stored) for path in stored.rglob("*.*")}
    assert found == {*map(Path, ["mine.py", "conf/a.yaml", "pyproject.toml"])}
    app = tomllib.loads((stored / "pyproject.toml").read_text())["tool"]["flwr"]["app"]
    assert {*app["config"]} == {"mine", "overrides", "folder", "directory", "sites"}
    (tmp_path / "app/large.json").write_bytes(bytes(11 << 20))
    with pytest.raises(ValueError, match="more than 10 MB"):
        store_app(tmp_path / "app", stored)


def test_a_refused_run_does_not_hide_the_last_answer_of_a_site(link, capsys):
    save_sites(link.folder, [Site("0", version="1", last_answer="2026-01-02T03:04:05+00:00")])
    called(capsys, "run", link.superlink, "--folder", "refused", "--detach")
    save_sites(Path("refused"), [Site("0", version="2")])
    site = json.loads(called(capsys, "status", link.superlink, "--json")[1])["sites"][0]
    assert (site["last_answer"], site["version"]) == ("2026-01-02T03:04:05+00:00", "2")


def test_a_server_app_that_never_starts_is_reported_and_given_up(link, capsys, monkeypatch):
    link.hangs = True
    monkeypatch.setattr(manager, "LAUNCH_SECONDS", -1)
    link.poll_submissions()
    link.poll_submissions()
    assert (
        "did not start within -1 s (attempt 1 of 5)"
        in called(capsys, "status", link.superlink)[1].split(": running")[1]
    )
    monkeypatch.setattr(run_commands, "sleep", lambda _: link.poll_submissions())
    code, output = called(capsys, *link.command)
    assert code == 1 and output.count("; the run starts again") == MAX_STARTS - 1
    assert "has failed: 5 attempts completed no round; the last ended with: the ServerApp" in output
    assert [one.end for one in link.list_runs()] == ["stopped"] * MAX_STARTS
    assert (link.folder / "events.log").read_text().count("is queued: the ServerApp") == MAX_STARTS
    assert "the run has failed: 5 attempts" in (link.folder / "events.log").read_text()


def test_only_the_start_of_an_attempt_has_a_time_limit(link, monkeypatch):
    link.hangs = True
    assert [link.poll_submissions().run_id for _ in range(2)] == [1, 1]
    monkeypatch.setattr(manager, "LAUNCH_SECONDS", -1)
    link.end("failed", "killed")
    assert link.poll_submissions().message == "killed"
    link.hangs = False
    assert (link.poll_submissions().message, link.poll_submissions().run_id) == ("", 2)


def test_stop_ends_one_run_and_leaves_the_others(link, capsys, monkeypatch):
    called(capsys, "run", link.superlink, "--folder", "second", "--detach")
    link.poll_submissions()
    monkeypatch.setattr(
        run_commands, "sleep", lambda _: (link.end("completed"), link.poll_submissions())
    )
    code, output = called(capsys, "stop", link.superlink, "--folder", "third")
    assert code == 2 and "no run was submitted with the folder" in output
    assert called(capsys, "stop", link.superlink, "--folder", "second")[0] == 0
    assert "second is not active" in called(capsys, "stop", link.superlink, "--folder", "second")[1]
    assert [one.state for one in load_submissions(link.superlink)] == ["running", "stopped"]
    assert not (link.folder / STOP).exists()


def test_status_shows_a_node(deployment, capsys, monkeypatch):
    node = deployment / "nodes/1"
    output = called(capsys, "status", node)[1]
    assert "site 1: the SuperNode is not running" in output and "no round has been" in output
    for number in range(12):
        append_event(node, f"round {number}")
    (node / "models/first").mkdir(parents=True)
    (node / "models/first/site.json").touch()
    found = json.loads(called(capsys, "status", node, "--json")[1])
    assert [int(line.split()[-1]) for line in found["events"]] == [*range(2, 12)]
    assert found["models"] == [str(node / "models/first")]
    monkeypatch.setattr(command, "supervise", lambda *_: run_commands.print_status(node, False))
    assert "the SuperNode is running" in called(capsys, "supernode", node)[1]
