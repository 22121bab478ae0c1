"""The dated logs of a run and of its sites."""

import warnings
from datetime import datetime

import pytest

from fedlocal import read_rows
from fedlocal.flower.deploy import checks
from fedlocal.flower.host.event_log import append_event, record_warnings_and_errors
from fedlocal.flower.protocol.transport import NodesMissing
from tests.support.flower.lab import NAMES, Lab

pytestmark = pytest.mark.extended


def read_events(folder):
    file = folder / "events.log"
    lines = [line.split("  ", 1) for line in file.read_text().splitlines()]
    assert all(datetime.fromisoformat(time).tzinfo for time, _ in lines)
    assert file.stat().st_mode & 0o777 == 0o600
    return [text for _, text in lines]


def test_a_run_logs_absences_failures_and_restarts(lab):
    lab.events[1] = lambda: lab.down.update(NAMES)
    with pytest.raises(NodesMissing):
        lab.run("rounds=2")
    lab.down.clear()
    lab.run("rounds=2")
    events, run = read_events(lab.folder), read_events(lab.home / "west")[0][:12]
    assert events[0] == f"{run} starts" and f"{run} resumes after round 1" in events
    assert events.count("warning: site west is absent") == 1
    assert any(line.startswith("error: NodesMissing: the run needs") for line in events)
    assert events[-1] == "every site took part in all 2 rounds"
    assert "events.log" not in (lab.folder / "SHA256SUMS").read_text()


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=mime evaluate.clients=true",
        "strategy=tests.support.flower.own_methods.Stateful",
        "privacy=example privacy.noise=2",
    ],
)
def test_a_site_logs_each_round_with_its_loss_unless_it_is_private(tmp_path, settings):
    lab = Lab(tmp_path, {"north": 40})
    lab.run(f"rounds=2 {settings}")
    events = [line for line in read_events(tmp_path / "north") if "test set" not in line]
    assert [line.split("  ")[1:] for line in events] == [
        [f"round {row['round']}/2"]
        + ([] if "privacy" in settings else [f"local loss {row['local_loss']:.4g}"])
        for row in read_rows(lab.folder)
    ]


def test_a_python_warning_is_shown_and_logged_in_one_line(tmp_path):
    with pytest.warns(UserWarning, match="two"), record_warnings_and_errors(tmp_path):
        append_event(tmp_path / "removed", "lost")
        warnings.warn("two\nlines", stacklevel=1)
    assert read_events(tmp_path) == [r"warning: two\nlines"]


@pytest.mark.parametrize("strategy", ["fedavg", "fedlocal.Method"])
def test_a_site_logs_its_own_score(tmp_path, strategy):
    lab = Lab(tmp_path, {"north": 40})
    lab.run(f"strategy={strategy} rounds=1 evaluate.clients=true")
    loss = read_rows(lab.folder)[-1]["client_loss_mean"]
    assert f"test set after round 1: loss {loss:.4g}" in read_events(tmp_path / "north")[-1]


@pytest.mark.parametrize("content", ["[1.0,", "[1.0, 2.0, 3.0]"])
def test_a_file_that_is_damaged_at_the_start_is_named_at_the_site(tmp_path, content):
    lab = Lab(tmp_path, {"north": 40})
    for row in range(200):
        (folder := tmp_path / "files" / "ab"[row % 2]).mkdir(parents=True, exist_ok=True)
        (folder / f"{row:03}.json").write_text(content if row == 6 else "[1.0, 2.0]")
    (tmp_path / "own.py").write_text(
        "import json, pathlib, torch, torchvision.datasets as d\n"
        "read = lambda file: torch.tensor(json.loads(pathlib.Path(file).read_text()))\n"
        f"load = lambda: d.DatasetFolder({str(folder.parent)!r}, read, ('.json',))"
    )
    lab.share_data("dataset=on_nodes dataset.input_shape=[2] dataset.num_classes=2 K=1")
    lab.configs["north"]["data"] = f"{tmp_path}/own.py:load"
    with pytest.raises(NodesMissing, match=r"cannot read its data: .*own log") as stop:
        lab.run("dataset.stream=true")
    assert "006" not in str(stop.value) and "ConfigError" not in str(stop.value)
    assert "006.json" in read_events(tmp_path / "north")[-1]
    with pytest.raises(ValueError, match=r"006\.json"):
        checks.check_local_data(lab.configs["north"])
