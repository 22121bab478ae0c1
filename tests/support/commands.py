"""Fixtures that run the command, in this process or in one of its own."""

import json
import logging
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import pytest
from hydra.core import utils as hydra_utils

from fedlocal.cli.main import main
from fedlocal.jobs import run_files
from fedlocal.report import write
from tests.support.script_server import serve_scripts
from tests.support.shortcuts.saved_configs import save_config


class Outcome(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def refused(self) -> str:
        """The one line that a refusal consists of."""
        lines = self.err.splitlines()
        assert (self.code, self.out, len(lines)) == (2, "", 1), self
        return lines[0]


@pytest.fixture
def here(tmp_path, monkeypatch) -> Iterator[Path]:
    """An empty folder to stand in; modules in it are forgotten afterwards."""
    place = tmp_path / "here"
    place.mkdir()
    monkeypatch.chdir(place)
    known = dict(sys.modules)
    yield place
    if sys.modules == known:
        return
    for name, module in [*sys.modules.items()]:
        is_new = known.get(name) is not module
        if is_new and str(getattr(module, "__file__", "")).startswith(str(place)):
            del sys.modules[name]


@pytest.fixture
def cli(here, monkeypatch, capsys):
    """The command, called in this process."""
    # The command sets both; this has them put back.
    monkeypatch.setenv("HYDRA_FULL_ERROR", "1")
    monkeypatch.setattr(sys, "path", [*sys.path])
    # A quarter of a short run, and more of a sweep.
    # Drawn are those in processes of their own, and in tests/report.
    monkeypatch.setattr(run_files, "draw_training_curves", lambda groups, path, *_: path.touch())
    monkeypatch.setattr(write, "draw_training_curves", lambda groups, path, *_: path.touch())
    monkeypatch.setattr(write, "draw_heat_maps", lambda maps, path: path.touch())
    monkeypatch.setattr(write, "draw_plot", lambda plot, path, options: path.touch())
    monkeypatch.setattr(hydra_utils, "_save_config", save_config)

    def call(*arguments: str) -> Outcome:
        monkeypatch.setattr(sys, "argv", ["fedlocal", *arguments])
        code = 0
        try:
            main()
        except SystemExit as stop:
            code = stop.code
        if "hydra/launcher=joblib" in arguments:
            # The next command would get these workers, with their folder and imported modules.
            import_module("joblib.externals.loky").get_reusable_executor().shutdown()
        return Outcome(code, *capsys.readouterr())

    yield call
    # Hydra's handler writes to this test's captured output, which is closed in the next test.
    for handler in [*logging.root.handlers]:
        if type(handler) is logging.StreamHandler:
            logging.root.removeHandler(handler)


@pytest.fixture
def summary(cli, here):
    """Run into a folder of a given name and read the summary."""

    def run(*overrides: str, name: str = "run") -> dict:
        # A folder that holds another run would be refused.
        shutil.rmtree(here / name, ignore_errors=True)
        outcome = cli(*overrides, f"hydra.run.dir={name}")
        assert outcome.code == 0, outcome.err
        return json.loads((here / name / "summary.json").read_text())

    return run


def _build_environment(home: Path) -> dict[str, str]:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("WANDB", "HYDRA"))}
    # So imports stay cached; and one core, as everywhere in these tests.
    kept.pop("PYTHONDONTWRITEBYTECODE", None)
    return kept | {"HOME": str(home), "NETRC": str(home / "netrc"), "OMP_NUM_THREADS": "1"}


@pytest.fixture
def start(here, tmp_path):
    """The real command in a process of its own, with a home of its own."""
    home = tmp_path / "home"
    home.mkdir()
    kept = _build_environment(home)

    def begin(*arguments: str, command: str = "fedlocal", **env: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [Path(sys.executable).parent / command, *arguments],
            cwd=here,
            env=kept | env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    return begin


@pytest.fixture
def shell(start):
    """The real command, run to its end."""

    def run(*arguments: str, **options: str) -> Outcome:
        process = start(*arguments, **options)
        out, err = process.communicate(timeout=120)
        return Outcome(process.returncode, out, err)

    return run


@pytest.fixture(scope="session")
def script_server(tmp_path_factory):
    """The parent of the processes of `run_script`."""
    env = _build_environment(tmp_path_factory.mktemp("home"))
    with serve_scripts(env, tmp_path_factory) as run:
        yield run


@pytest.fixture
def run_script(script_server, here):
    """Like `shell`, in a process that has imported torch and nothing of fedlocal or the tests.

    `script` is the name of an installed command, or the absolute path of a Python file.
    """

    def run(*arguments: str, script: str | Path = "fedlocal", **env: str) -> Outcome:
        argv = [str(Path(sysconfig.get_path("scripts"), script)), *arguments]
        return Outcome(*script_server(argv, here, env))

    return run
