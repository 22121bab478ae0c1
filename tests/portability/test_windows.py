"""Windows as Linux can imitate it: calls that it lacks, busy files, and its quotes."""

import ctypes
import os
import re
import sys
import tomllib
from itertools import count
from pathlib import Path
from pkgutil import resolve_name
from unittest.mock import Mock

import psutil
import pytest
import torch
from hydra.core.override_parser.overrides_parser import OverridesParser

import fedlocal
from fedlocal.cli.check.speed import track_peak_memory
from fedlocal.flower.deploy.command import main as deploy
from fedlocal.runs import loop
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.settings.overrides import quote_for_hydra
from fedlocal.utils import outputs
from fedlocal.utils.files import writing
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine import memory, systems
from strategies import fedavg
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

UNIX_ONLY = re.compile(
    r"(?:import|from) (?:fcntl|resource|pwd|grp|termios|pty)\b|CDLL\(None\)\.|= ctypes\.CDLL"
    r"|\bos\.(?:fork|killpg|setsid|get[eu]*[ug]id|getpg\w+|sched_\w+|nice|uname|sysconf|statvfs"
    r"|p(?:read|write)v?|posix_f\w+|f?chown|mkfifo|fdatasync|register_at_fork|WNOHANG)\b"
    r"|\bsignal\.(?:SIG(?:KILL|HUP|USR\d|ALRM|CHLD|PIPE|QUIT)|alarm|pause|setitimer|pthread_\w+)"
    r"|\bmmap\.(?:MAP|MADV|PROT)_|AF_UNIX|\"fork(?:server)?\"\)|pass_fds=|preexec_fn=|mmap=True"
    r"|return ctypes\.CDLL"
)
# The files with such calls, and why Windows does not make them.
GUARDED = {
    "fedlocal/flower/deploy/demo.py": "fedlocal-deploy demo is refused",
    "fedlocal/flower/limits/budget.py": "fedlocal-deploy supernode is refused",
    "fedlocal/cli/sweeps/processes.py": "hydra.launcher.n_jobs is refused",
    "hydra_plugins/fedlocal_sweeps.py": "hydra.launcher.n_jobs is refused",
    "fedlocal/cli/main.py": "Windows loads ucrtbase",
    "fedlocal/flower/engine/engine.py": "check_operating_system",
    "fedlocal/flower/host/process_groups.py": "runtime=flower is refused",
    "fedlocal/flower/node/worker.py": "no worker starts without /proc",
    "fedlocal/flower/deploy/allow/launcher.py": "fedlocal-deploy supernode is refused",
    "fedlocal/flower/deploy/processes.py": "fedlocal-deploy starts no program",
    "fedlocal/flower/deploy/watchdog.py": "fedlocal-deploy supernode is refused",
    "fedlocal/data/lazy/prefetch.py": "hasattr",
    "fedlocal/data/windows/window_source.py": "hasattr",
    "fedlocal/rounds/ranks/population.py": "hasattr",
    "fedlocal/tracking/mlflow.py": "hasattr",
    "fedlocal/utils/files/folder_lock.py": "Windows locks with msvcrt",
    "fedlocal/utils/machine/interrupt.py": "only after SIGUSR1 or SIGUSR2, which Windows lacks",
    "fedlocal/utils/machine/memory.py": "ImportError, and the test for glibc",
    "fedlocal/utils/run_warnings.py": "registers its fork hooks only outside Windows",
}


def test_every_file_with_a_unix_call_is_known():
    packages = "fedlocal", "hydra_plugins", "partitions", "strategies"
    files = (path for package in packages for path in (ROOT / package).rglob("*.py"))
    found = {
        path.relative_to(ROOT).as_posix()
        for path in files
        if UNIX_ONLY.search(path.read_text(encoding="utf-8"))
    }
    assert found == GUARDED.keys(), "guard the call for Windows, and list its file in GUARDED"


@pytest.fixture
def windows(monkeypatch):
    """Give Windows' answers; return the names of the libraries that were refused."""
    refused, load = [], ctypes.CDLL

    def load_by_name(name, *others, **named):
        if name is None:
            refused.append(name)
            raise TypeError("argument of type 'NoneType' is not iterable")
        return load(name, *others, **named)

    monkeypatch.setattr(ctypes, "CDLL", load_by_name)
    monkeypatch.setattr(memory, "libc_ver", lambda: ("", ""))
    monkeypatch.setattr(systems, "system", lambda: "Windows")
    return refused


def train(rounds, method=None, **given):
    clients = [(torch.ones(8, 4), torch.arange(8) % 2)] * 2
    model, method = torch.nn.Linear(4, 2), method or fedavg(0.1, 1)
    return fedlocal.simulate(model, clients, method, rounds, device="cpu", progress=False, **given)


def test_memory_is_managed_without_glibc(windows):
    for call in (
        memory.release_freed_memory,
        memory.keep_one_heap,
        memory.retain_large_freed_blocks.__wrapped__,
    ):
        call()
    with track_peak_memory(torch.device("cpu")) as peak:
        assert peak() >= 0 and not windows


def test_a_run_passes_the_round_that_returns_memory(windows, monkeypatch):
    monkeypatch.setattr(loop, "ROUNDS_PER_TRIM", 2)
    assert len(train(3).history) == 3 and not windows


class Counting(fedlocal.Method):
    def train(self, client, message):
        client.state["seen"] = client.state.get("seen", torch.zeros(3)) + 1
        return {}

    def aggregate(self, server, replies):
        pass


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="reads the mapped files")
def test_a_loaded_checkpoint_can_be_replaced(windows, tmp_path):
    train(1, Counting(), resume=tmp_path, checkpoint=fedlocal.Checkpointing(every=1))
    saved = load_checkpoint(tmp_path / "checkpoint", torch.device("cpu"))
    assert saved.progress.history and str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_spill_is_refused(windows, tmp_path):
    with pytest.raises(ValueError, match="spill needs Linux or macOS; on Windows use WSL 2"):
        train(1, spill=tmp_path)


@pytest.mark.parametrize("command", ["superlink", "supernode", "run"])
def test_a_deployment_is_refused(windows, capsys, tmp_path, command):
    with pytest.raises(SystemExit) as stop:
        deploy([command, str(tmp_path)])
    line = f"fedlocal-deploy: {command} needs Linux; on Windows run it in WSL 2\n"
    assert (stop.value.code, capsys.readouterr().err) == (2, line)


@pytest.mark.parametrize("function", ["replace", "unlink", "rmdir"])
def test_a_run_waits_for_files_that_are_busy_for_a_moment(windows, monkeypatch, cli, function):
    original, calls = getattr(os, function), count(1)

    def refuse_twice(*arguments, **options):
        # Python's temporary folders have their own way with such errors.
        if next(calls) % 3 and ".draft" not in str(arguments[-1]):
            raise PermissionError(13, "Access is denied")
        return original(*arguments, **options)

    given = "dataset=quadratic", "K=2", "H=1", "rounds=2", "hydra.run.dir=run"
    assert cli(*given).code == 0
    with monkeypatch.context() as patched:
        patched.setattr(writing, "sleep", lambda seconds: None)
        patched.setattr(os, function, refuse_twice)
        assert cli("resume=run", "rounds=3", "checkpoint.keep=false").code == 0
    assert next(calls) > 3 and not Path("run/checkpoint").exists()


def test_a_file_that_stays_busy_keeps_its_content(windows, monkeypatch, tmp_path):
    write_atomically(tmp_path / "a", "old")
    monkeypatch.setattr(writing, "sleep", lambda seconds: None)
    monkeypatch.setattr(os, "replace", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        write_atomically(tmp_path / "a", "new")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


@pytest.mark.parametrize("probe", ["swap_memory", "virtual_memory"])
@pytest.mark.parametrize("error", [RuntimeError, OSError])
def test_a_failing_probe_of_memory_stops_no_run(monkeypatch, probe, error):
    monkeypatch.setattr(psutil, probe, Mock(side_effect=error))
    assert memory.read_available_memory_with_swap() > 0 and train(1).is_finished


@pytest.mark.parametrize(
    ("argument", "printed"),
    [
        (r"resume=out\t2", r"resume=out\t2"),
        ("resume=my runs\\", r'"resume=my runs\\"'),
        ("dataset.drop=[a,b]", '"dataset.drop=[a,b]"'),
        ('dataset.decimal=","', "\"dataset.decimal=','\""),
        ('name="it\'s"', r'''"name=\"it's\""'''),
    ],
)
def test_printed_commands_have_double_quotes(windows, argument, printed):
    assert systems.format_command(["fedlocal", argument]) == f"fedlocal {printed}"


@pytest.mark.parametrize("path", [r"C:\runs\new", "\\\\server\\share\\", "it\\'s"])
def test_a_path_keeps_its_backslashes_in_an_override(path):
    (override,) = OverridesParser.create().parse_overrides([f"a={quote_for_hydra(path)}"])
    assert override.value() == path


def test_only_a_typed_n_jobs_is_refused(cli, here, monkeypatch):
    (here / "mine/experiment").mkdir(parents=True)
    recipe = "# @package _global_\nhydra: {launcher: {n_jobs: 2}}\n"
    (here / "mine/experiment/parallel.yaml").write_text(recipe)
    for module in ("hydra_plugins.fedlocal_sweeps", "fedlocal.cli.sweeps.keys"):
        monkeypatch.setattr(f"{module}.sys", Mock(wraps=sys, platform="win32", argv=sys.argv))
    monkeypatch.delattr(os, "fork", raising=False)
    sweep = "-m", "dataset=quadratic", "K=2", "rounds=2", "H=1,2", "hydra.sweep.dir=sweep"
    assert "WSL 2" in cli(*sweep, "hydra.launcher.n_jobs=2").refused
    assert cli("--config-dir", "mine", *sweep, "experiment=parallel").code == 0
    assert len([*here.glob("sweep/*/summary.json")]) == 2


SCRIPTS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]


@pytest.mark.parametrize("name", sorted({*SCRIPTS} - {"fedlocal"}))
def test_redirected_output_escapes_what_its_code_page_lacks(monkeypatch, tmp_path, name):
    file = tmp_path / "output.txt"
    with file.open("w", encoding="cp1252", newline="") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "__stdout__", stream)
        patch.setattr(sys, "argv", [name, "--help"])
        with pytest.raises(SystemExit):
            resolve_name(SCRIPTS[name])()
        print("Łódź", flush=True)
        assert file.read_bytes().endswith(b"\\u0141\xf3d\\u017a\n")


def test_the_null_device_escapes_too_although_it_counts_as_a_terminal(monkeypatch):
    with open(os.devnull, "w", encoding="cp1252") as stream, monkeypatch.context() as patch:
        patch.setattr(stream, "isatty", lambda: True)
        patch.setattr(outputs, "is_windows", lambda: True)
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "__stdout__", stream)
        patch.setattr(sys, "__stderr__", None)
        outputs.ignore_stdio_errors(BrokenPipeError)
        assert sys.stdout is stream and stream.write("Łódź") == 4
