"""Runs that another version wrote, and a git clone that stands for the installation."""

import json
import subprocess

import pytest
import torch

from fedlocal.jobs import provenance
from fedlocal.rounds.ledger import pack_records
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.utils import source_code


def as_written_by(folder, version, number):
    """Let other code have written a run, which states this version and has this format."""
    origin = json.loads((folder / "origin.json").read_text())
    del origin[provenance.CHECKSUM]
    origin["format"], origin["versions"]["fedlocal"] = number, version
    origin["code"]["fedlocal/rounds/server.py"] = "other"
    text = json.dumps({provenance.CHECKSUM: provenance.digest_json(origin)} | origin)
    (folder / "origin.json").write_text(text)
    (path,) = (folder / "checkpoint").glob("*.pt")
    # Earlier formats have no journal.
    progress = load_checkpoint(path.parent, torch.device("cpu")).progress
    records = {key: torch.from_numpy(one) for key, one in pack_records(progress.records).items()}
    rounds = {"history": json.dumps(progress.history), "records": records}
    torch.save(torch.load(path) | rounds | {"format": number}, path)


class Clone:
    """A small git repository that stands for the one from which fedlocal runs."""

    def __init__(self, home):
        self.home = home
        for package in source_code.FEDLOCAL_PACKAGES:
            (home / package).mkdir(parents=True)
        (home / "pyproject.toml").write_text('[project]\nname = "fedlocal"\n')
        self.git("init")
        self.pull()

    def git(self, *arguments):
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *author, *arguments], cwd=self.home, check=True, capture_output=True)

    def edit(self, name="fedlocal/server.py"):
        with (self.home / name).open("a") as file:
            file.write("# changed\n")
        self.forget()

    def forget(self):
        source_code.hash_fedlocal_sources.cache_clear()
        source_code.get_version_with_source_hash.cache_clear()

    def pull(self):
        self.edit()
        self.git("add", "--all")
        self.git("commit", "--message=Change the server")


@pytest.fixture
def clone(tmp_path_factory, monkeypatch):
    home = tmp_path_factory.mktemp("clone")
    monkeypatch.setattr(source_code, "INSTALL_ROOT", home)
    yield (created := Clone(home))
    created.forget()
