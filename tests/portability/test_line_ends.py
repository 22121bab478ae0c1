"""Text files have the same line ends on every system, and those of 0.9 on Windows still open."""

import builtins
import io
import os
import shutil
from contextlib import contextmanager
from unittest.mock import patch

import pytest

import fedlocal
from fedlocal.migrations.results import verify_summary
from fedlocal.report.command import main as report
from fedlocal.utils.files.checksums import update_checksums
from fedlocal.utils.files.reading import FileRefused

pytestmark = pytest.mark.extended

SMALL = "dataset=csv dataset.path=table.csv dataset.target=y model=logistic K=2 rounds=2"
SMALL = *SMALL.split(), "partition=iid", "evaluate.clients=true"
TEXT_SUFFIXES = {".json", ".csv", ".md", ".tex", ".txt", ".html", ".svg", ""}


@pytest.fixture(autouse=True)
def table(here):
    rows = (f"{number % 7},{number % 5},{'ab'[number % 7 > 3]}\n" for number in range(200))
    (here / "table.csv").write_text("u,v,y\n" + "".join(rows))


@contextmanager
def imitate_windows():
    """Turn LF into CR LF in text files that are opened without `newline`."""
    original = io.open

    def open_file(file, mode="r", buffering=-1, encoding=None, errors=None, newline=None, *a, **k):
        if newline is None and "b" not in mode and {*mode} & {*"wax"}:
            newline = "\r\n"
        return original(file, mode, buffering, encoding, errors, newline, *a, **k)

    with (
        patch.object(io, "open", open_file),
        patch.object(builtins, "open", open_file),
        patch.object(os, "linesep", "\r\n"),
    ):
        yield


def list_text_files(folder):
    return [path for path in folder.rglob("*") if path.is_file() and path.suffix in TEXT_SUFFIXES]


def test_a_run_a_sweep_a_report_and_a_resume(cli, here):
    with imitate_windows():
        assert cli(*SMALL, "hydra.run.dir=out/run").code == 0
        assert cli("resume=out/run", "rounds=3").code == 0
        assert cli("-m", *SMALL, "H=1,2", "lr=0.1,-1", "hydra.sweep.dir=out/sweep").code == 2
        options = "--html --target 0.5 --table out/table.tex --figure out/figure.svg"
        report(["out/sweep", *options.split()])
    files = list_text_files(here / "out")
    assert {path.suffix for path in files} == TEXT_SUFFIXES
    # A run's tables have the CR LF of Python's csv module on every system.
    with_returns = {path.name for path in files if b"\r" in path.read_bytes()}
    assert with_returns == {"metrics.csv", "clients.csv", "coefficients.csv"}
    assert not any(b"\r\r" in path.read_bytes() for path in files)


def test_a_run_of_an_earlier_version_on_windows_opens(cli, here):
    assert cli(*SMALL, "hydra.run.dir=linux").code == 0
    shutil.copytree(here / "linux", run := here / "windows")
    # All but the summary were hashed as they were written.
    sums = (run / "SHA256SUMS").read_text().splitlines(keepends=True)
    for path in [*list_text_files(run), *run.glob(".hydra/*")]:
        if path.name != "metrics.csv":
            path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    (run / "SHA256SUMS").write_bytes("".join(sums).replace("\n", "\r\n").encode())
    update_checksums(run, {path.name for path in run.iterdir()} - {"summary.json"})

    report(["windows"])
    assert fedlocal.predict(run, "table.csv").equals(fedlocal.predict(here / "linux", "table.csv"))
    for name in ("linux", "windows"):
        assert cli(f"resume={name}", "rounds=3").code == 0
    models = ((here / name / "model.safetensors").read_bytes() for name in ("linux", "windows"))
    assert len({*models}) == 1

    (run / "summary.json").write_bytes((run / "summary.json").read_bytes() + b"\r\n")
    with pytest.raises(FileRefused, match="has changed"):
        verify_summary(run / "summary.json")
