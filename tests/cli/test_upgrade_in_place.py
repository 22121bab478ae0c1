"""Runs resume after `git pull` in an editable install, whose metadata keep their version."""

import importlib.metadata
import json
import tomllib
from pathlib import Path

import pytest
import torch

import fedlocal
from fedlocal.cli import provenance

RUN = "model=logistic K=2 H=1 rounds=1 checkpoint.keep=true hydra.run.dir=run".split()


def test_the_source_has_the_version_of_the_project():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert fedlocal.__version__ == project["version"]


def as_written_by(folder, version, number):
    """Let other code have written a run, which states this version and has this format."""
    origin = json.loads((folder / "origin.json").read_text())
    del origin[provenance.CHECKSUM]
    origin["format"], origin["versions"]["fedlocal"] = number, version
    origin["code"]["fedlocal/rounds/server.py"] = "other"
    text = json.dumps({provenance.CHECKSUM: provenance._digest(origin)} | origin)
    (folder / "origin.json").write_text(text)
    (path,) = (folder / "checkpoint").glob("*.pt")
    torch.save(torch.load(path) | {"format": number}, path)


@pytest.fixture
def stale_metadata(monkeypatch):
    def version(name):
        return "0.4.0" if name == "fedlocal" else importlib.metadata.version(name)

    monkeypatch.setattr(provenance, "version", version)
    provenance._own_code.cache_clear()
    yield
    provenance._own_code.cache_clear()


@pytest.mark.parametrize(("version", "number"), [("0.4.0", 4), (fedlocal.__version__, 3)])
def test_a_run_of_an_earlier_release_resumes(cli, here, stale_metadata, version, number):
    assert cli(*RUN).code == 0
    as_written_by(here / "run", version, number)
    outcome = cli("resume=run", "rounds=2")
    assert outcome.code == 0, outcome.err
    summary = json.loads((here / "run/summary.json").read_text())
    assert (summary["round"], summary["versions"]["fedlocal"]) == (2, fedlocal.__version__)


def test_an_edit_within_a_version_stays_refused(cli, here):
    assert cli(*RUN).code == 0
    as_written_by(here / "run", fedlocal.__version__, provenance.FORMAT)
    assert "holds a run of other code" in cli("resume=run", "rounds=2").refused
