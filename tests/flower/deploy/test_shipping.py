"""All sites get the same versions, and no key gets into git or an image."""

import re
import shlex
import shutil
import subprocess
import tomllib
from importlib.metadata import PackageNotFoundError
from unittest.mock import Mock

import pytest
from packaging.requirements import Requirement

from fedlocal import __version__
from fedlocal.flower.deploy import command, doctor
from fedlocal.flower.deploy.membership import create_site_with_join_request
from fedlocal.flower.host import software
from tests.support.deploy.commands import called, findings, served
from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_direct_dependencies_are_pinned_without_local_suffixes(monkeypatch):
    monkeypatch.setattr(software, "version", lambda _: "1.2+cpu")
    lines = {one for one in software.format_pip_constraints().splitlines() if one[0] != "#"}
    project = PROJECT["project"]
    direct = sum(project["optional-dependencies"].values(), project["dependencies"])
    assert lines == {f"fedlocal=={__version__}", *(f"{Requirement(r).name}==1.2" for r in direct)}


def test_a_clone_without_metadata_is_pinned(monkeypatch):
    monkeypatch.setattr(software, "requires", Mock(side_effect=PackageNotFoundError))
    assert re.findall("(.*)==", software.format_pip_constraints()) == [
        "fedlocal",
        "flwr",
        "torch",
    ]


def test_freeze_prints_the_file_of_init(deployment, capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        command.main(["freeze"])
    assert capsys.readouterr().out == (deployment / "superlink/constraints.txt").read_text()


@pytest.mark.extended
@pytest.mark.parametrize("machine", ["superlink", "nodes/0"])
def test_doctor_warns_about_other_versions(deployment, superlink_like, machine):
    file = deployment / machine / "constraints.txt"
    with served(deployment, superlink_like):
        assert str(findings(file.parent)["versions"]) == "ok    versions: as in constraints.txt"
        for content, text in {
            b"numpy==0.1  # old\r\n": "here and pinned to 0.1; ",
            b"numpy>=2": "must consist of lines NAME==VERSION",
            b"": "must consist of lines NAME==VERSION",
            b"\xff\x00": "constraints.txt",
        }.items():
            file.write_bytes(content)
            found = findings(file.parent)["versions"]
            assert isinstance(found, doctor.CheckWarning) and found.ok and text in found.text
        # As in the folders of earlier releases.
        file.unlink()
        assert "versions" not in findings(file.parent)


@pytest.mark.extended
def test_the_remedies_for_old_pins_work(deployment, superlink_like, capsys):
    deployment = deployment.rename(deployment.with_name("my study"))
    with served(deployment, superlink_like) as node:
        for folder in (deployment / "superlink", node):
            (folder / "constraints.txt").write_text("fedlocal==0.6.0")
        remedy = findings(deployment / "superlink")["versions"].text.split("`")[1]
        _, subcommand, _, file = shlex.split(remedy)
        (deployment / file).write_text(called(capsys, subcommand)[1])
        assert "by the coordinator's current file" in findings(node)["versions"].text
        shutil.copy(file, node)
        for folder in (deployment / "superlink", node):
            assert findings(folder)["versions"].text == "as in constraints.txt"


def test_only_extras_may_be_absent(deployment, monkeypatch):
    monkeypatch.setattr(software, "version", Mock(side_effect=PackageNotFoundError))
    text = findings(deployment)["versions"].text
    assert "numpy is not installed here" in text and "openpyxl" not in text


@pytest.mark.extended
def test_git_ignores_keys_but_not_the_users_files(deployment, tmp_path):
    for machine in ("superlink", "nodes/0"):
        shutil.copytree(deployment / machine, tmp_path / machine)
    create_site_with_join_request(tmp_path / "north", "north")
    for name in (".gitignore", "mine.py", "private.csv"):
        (tmp_path / name).write_text("private.csv")
    create_site_with_join_request(tmp_path, "south")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    seen = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], cwd=tmp_path)
    assert seen.decode().split() == [".gitignore", "mine.py", "node.toml", "request.json"]


def test_the_image_gets_every_package_and_no_key():
    lines = (ROOT / ".dockerignore").read_text().splitlines()[1:]
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert {f"!{name}" for name in (*wheel["packages"], *wheel["extra-metadata"])} <= {*lines}
    assert (lines[0], lines[-1]) == ("*", "**/*.key")
    docker = (ROOT / "docs/deploy/files/Dockerfile").read_text()
    assert "--constraint constraints.txt" in docker and "\nUSER 10001\n" in docker
