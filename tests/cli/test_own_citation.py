"""The commit and the address in fedlocal's own entry, for each way to install it."""

import json
import subprocess
import tomllib
from importlib.metadata import Distribution

import bibtexparser
import pytest

from fedlocal.cli.cite import build_fedlocal_citation
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended


@pytest.fixture
def info(tmp_path, monkeypatch):
    monkeypatch.setattr("fedlocal.cli.cite.__version__", "1.0")
    folder = tmp_path / "fedlocal-1.0.dist-info"
    (folder / "extra_metadata").mkdir(parents=True)
    (folder / "METADATA").write_text("Name: fedlocal\nVersion: 0.9\n")
    return folder


def fields(home, info):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedlocal.cli.cite.INSTALL_ROOT", home)
        patch.setattr("fedlocal.cli.cite.distribution", lambda _: Distribution.at(info))
        (entry,) = bibtexparser.parse_string(build_fedlocal_citation()).entries
    return entry["note"], entry["url"] if "url" in entry else None


def project(folder, name="fedlocal"):
    folder.mkdir(exist_ok=True)
    (folder / "pyproject.toml").write_text(f"project.name = '{name}'")
    (folder / "CITATION.cff").write_text("url: https://example.org/a")
    return folder


def committed(folder):
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for words in ("init -q", "add .", "commit -qm a --no-gpg-sign", "tag v1 -m a --no-sign"):
        subprocess.run([*git, *words.split()], cwd=folder, check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], cwd=folder, text=True).strip()


def test_a_clone(tmp_path, info, monkeypatch):
    commit = committed(project(tmp_path))
    assert fields(tmp_path, info) == (f"Version 1.0, commit {commit}", "https://example.org/a")
    (tmp_path / "CITATION.cff").write_text("title: a")
    assert fields(tmp_path, info) == (f"Version 1.0, commit {commit} with changes", None)
    monkeypatch.setenv("PATH", "")
    assert fields(tmp_path, info) == ("Version 1.0", None)


def test_the_commit_of_another_project_is_not_ours(tmp_path, info):
    committed(project(tmp_path, "theirs"))
    assert fields(tmp_path, info) == ("Version 1.0", None)
    assert fields(project(tmp_path / "unpacked"), info)[0] == "Version 1.0"


def test_a_wheel_and_an_install_from_git(tmp_path, info):
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    name = settings["tool"]["hatch"]["build"]["targets"]["wheel"]["extra-metadata"]["CITATION.cff"]
    (info / "extra_metadata" / name).write_text("repository-code: https://example.org/b")
    assert fields(tmp_path, info) == ("Version 1.0", "https://example.org/b")
    (info / "direct_url.json").write_text(json.dumps({"vcs_info": {"commit_id": "abc"}}))
    assert fields(tmp_path, info)[0] == "Version 1.0, commit abc"
