"""`fedlocal-deploy demo` runs the commands that it prints, and leaves no process behind."""

import json
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pandas as pd
import psutil
import pytest
import torch
from safetensors.torch import load_file

from fedlocal.flower.deploy import command, demo
from tests.support.run_folders import find_warnings

pytestmark = pytest.mark.extended


def find_processes(folder):
    found = psutil.process_iter(["cwd"])
    return [one for one in found if Path(one.info["cwd"] or "/").is_relative_to(folder)]


@contextmanager
def start_demo(folder, *flags):
    words = [sys.executable, "-m", command.__name__, "demo", *flags]
    with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert find_processes(folder) == []


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--target y", "give them with --data A B C"),
        ("--data a.csv b.csv a.csv", "no file b.csv; --data takes one table for each site"),
        ("--folder .", "is not empty; nothing is overwritten"),
    ],
)
def test_invalid_flags_create_nothing(flags, text, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("a.csv").touch()
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(["demo", *flags.split()])
    assert text in capsys.readouterr().err and [*Path().iterdir()] == [Path("a.csv")]


@pytest.mark.parametrize(
    ("line", "error", "text"),
    [
        ("exit 3", ChildProcessError, "the last command failed with code 3"),
        ("kill -INT $PPID; sleep 600", SystemExit, "130"),
        ("kill -HUP $PPID; sleep 600", SystemExit, "129"),
    ],
)
def test_failures_and_signals_stop_the_services(line, error, text, tmp_path, capsys):
    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(error, match=text), demo.open_shell(tmp_path) as shell:
        shell.start_service("sleep 600", "a.log")
        shell.run_command(line)
    assert not psutil.wait_procs(find_processes(tmp_path), timeout=60)[1]
    assert signal.getsignal(signal.SIGINT) == handler
    assert f"$ sleep 600 > a.log 2>&1 &\n\n$ {line}\n" in capsys.readouterr().out


def test_a_service_that_exits_ends_the_demo(tmp_path):
    with pytest.raises(ChildProcessError, match=r"has exited; see .*a\.log"):
        with demo.open_shell(tmp_path) as shell:
            shell.start_service("false", "a.log")
            shell.run_command("sleep 600")


def test_a_service_whose_program_hangs_can_clean_up(tmp_path, monkeypatch):
    monkeypatch.setattr(demo, "_STOPPING_SECONDS", 0.01)
    script = 'trap "" TERM; sleep 600 & : > started; wait; : > cleaned'
    with demo.open_shell(tmp_path) as shell:
        shell.start_service(f"sh -c '{script}'", "a.log")
        shell.wait_until((tmp_path / "started").exists)
    assert (tmp_path / "cleaned").exists()


def run_demo(place, *flags):
    """Run the whole demo, check that its sites required masks, and return its output."""
    with start_demo(place, *flags) as process:
        out = process.communicate(timeout=900)[0]
    assert process.returncode == 0, out
    assert find_warnings(place) == []
    (summary,) = place.glob("**/runs/1/summary.json")
    assert json.loads(summary.read_text())["secure_aggregation"]
    for site in demo.SITES:
        assert "secure aggregation required" in (summary.parents[2] / f"{site}.log").read_text()
    return out


@pytest.mark.integration
def test_the_readmes_demo_trains_with_tls_rules_and_masks(place):
    out = run_demo(place)
    assert "round 3/3" in out and "healthy" in out.partition("fedlocal.predict")[2]
    (folder,) = place.glob("outputs/demo-*")
    assert "--insecure" not in out and (folder / "north/ca.crt").is_file()
    models = [folder / "runs/1", *(folder / f"{site}/models/1" for site in demo.SITES)]
    first, *others = (load_file(model / "model.safetensors") for model in models)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


@pytest.mark.slow
def test_the_demo_trains_on_the_users_tables(place):
    names = [f"{site}'s $rows.csv" for site in demo.SITES]
    for site, name in zip(demo.SITES, names, strict=True):
        table = pd.read_csv(place / demo.write_synthetic_table(place, site)).head(50)
        table.rename(columns={"outcome": "a b"}).iloc[:, ::-1].to_csv(place / name, index=False)
    out = run_demo(place, "--data", *names, "--target", "a b", "--folder", "d")
    assert "a b" in out.partition("fedlocal.predict")[2]


@pytest.mark.slow
def test_ctrl_c_during_training_stops_everything(place):
    with start_demo(place) as process:
        for awaited in ("round 1/3", "stopping"):
            assert any(awaited in line for line in process.stdout)
            sockets = [
                (c.laddr.ip, c.pid) for c in psutil.net_connections() if c.status == "LISTEN"
            ]
            ours = {one.pid for one in find_processes(place)}
            assert {address for address, pid in sockets if pid in ours} == {"127.0.0.1"}
            process.send_signal(signal.SIGINT)
        assert process.wait(120) == 130
