"""dataset=huggingface dataset.repo=: downloads, the cache, versions and refusals."""

import sys
import tomllib

import pytest
import torch
from packaging.requirements import Requirement

from fedlocal.data import huggingface
from tests.support.data.hub import hub  # noqa: F401 - a fixture
from tests.support.data.huggingface import (  # noqa: F401
    CARD,
    NEW,
    OLD,
    REPO,
    first_input,
    pytestmark,
    table,
    write,
)
from tests.support.paths import ROOT


def test_a_download_equals_the_folder_and_is_then_cached(hub, tmp_path, caplog):  # noqa: F811
    hub.publish(REPO, write(tmp_path / "files", 0))
    with pytest.raises(FileNotFoundError, match=r"not in the .* cache; add dataset\.download=true"):
        first_input()
    assert hub.requests == 0
    fetched = huggingface(repo=REPO, client="site", download=True)
    assert fetched.x_train.flatten().tolist() == [0, 1, 2, 3]
    assert fetched.x_test.flatten().tolist() == [10, 11, 12, 13]
    assert f"{REPO}: subset default, commit {NEW}" in caplog.text
    hub.requests = 0
    for other in (
        huggingface(repo=REPO, client="site"),
        huggingface(tmp_path / "files", None, "site"),
    ):
        for part in ("x_train", "y_train", "x_test", "y_test"):
            assert torch.equal(getattr(other, part), getattr(fetched, part))
        assert other.client_ids.tolist() == [0, 1, 0, 1] and other.client_names == ["u", "v"]
    assert hub.requests == 0
    hub.is_reachable = False
    assert first_input(download=True) == 0


def test_the_cache_never_stands_in_for_another_revision(hub, tmp_path):  # noqa: F811
    hub.publish(REPO, write(tmp_path / "new", 0), NEW)
    hub.publish(REPO, write(tmp_path / "old", 100), OLD, "v1")
    assert first_input(download=True, revision="v1") == 100
    assert [first_input(revision=one) for one in ("v1", OLD, OLD[:7])] == [100] * 3
    for other in ("main", NEW):
        with pytest.raises(ValueError, match=rf"is commit {OLD}, .*; add dataset\.download=true"):
            first_input(revision=other)
    # Later versions of `datasets` refuse this themselves, as long as they reach the Hub.
    with pytest.raises(ValueError, match=r"revision=v9; check the name|'v9' doesn't exist"):
        first_input(download=True, revision="v9")
    hub.is_reachable = False
    with pytest.raises(ValueError, match=r"not known to be dataset\.revision=v9; check the name"):
        first_input(download=True, revision="v9")
    hub.is_reachable = True
    assert first_input(download=True) == 0


def test_subsets(hub, tmp_path):  # noqa: F811
    for first, subset in ((0, "small"), (50, "large")):
        folder = write(tmp_path / "files", first, ["train"], subset)
    (folder / "README.md").write_text(CARD)
    hub.publish(REPO, folder)
    for subset in (None, "lage"):
        with pytest.raises(ValueError, match=r"'small', 'large'.*; set dataset\.subset=NAME$"):
            first_input(download=True, subset=subset)
    assert first_input(download=True, subset="large") == first_input(subset="large") == 50
    with pytest.raises(ValueError, match=r"for config 'small'.*add dataset\.download=true"):
        first_input(subset="small")


def test_a_run_on_a_revision_that_looks_like_a_number(hub, cli, here):  # noqa: F811
    hub.publish(REPO, write(here / "files", 0), OLD)
    first_input(download=True)
    given = f"dataset.repo={REPO}", "dataset.revision=1234567", "dataset.client=site"
    outcome = cli("dataset=huggingface", *given, "rounds=1", "runtime=loop", "hydra.run.dir=run")
    assert outcome.code == 0, outcome.err
    assert '"v"' in (here / "run/client_names.json").read_text()


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("", "needs either dataset.path=FOLDER or dataset.repo=ORG/NAME"),
        ("path=. repo=org/numbers", "not both"),
        ("path=. subset=small", "give the folder of the subset"),
        ("repo=csv", "dataset.repo must be ORG/NAME"),
        ("repo=.", "set dataset.path=. to read it"),
        ("repo=org/other download=true", "'org/other' doesn't exist on the Hub"),
        ("repo=org/numbers download=true revision=v9", "Revision 'v9' doesn't exist"),
    ],
)
def test_refusals(hub, cli, here, typed, message):  # noqa: F811
    hub.publish(REPO, here)
    assert message in cli("dataset=huggingface", *(f"dataset.{x}" for x in typed.split())).refused


@pytest.mark.parametrize("name", [f"huggingface dataset.repo={REPO}", "femnist", "shakespeare"])
def test_no_cache_no_hub_and_no_package(hub, cli, monkeypatch, name):  # noqa: F811
    given, hub.is_reachable = f"dataset={name}".split(), False
    assert "add dataset.download=true, or give a local copy" in cli(*given).refused
    assert "Hub cannot be reached" in cli(*given, "dataset.download=true").refused
    monkeypatch.setitem(sys.modules, "datasets", None)
    assert "needs the package: uv pip install 'datasets>=4.8.4'" in cli(*given).refused


@pytest.mark.parametrize("given", ["dataset=femnist", "partition=flwr"])
def test_a_package_that_fails_on_python_3_14_is_refused(cli, monkeypatch, given):
    monkeypatch.setattr("datasets.__version__", "4.1.1")
    assert cli(given).refused.endswith(
        f"{given}: datasets 4.1.1 does not work on Python 3.14; uv pip install 'datasets>=4.8.4'"
    )


def test_the_extra_excludes_the_packages_that_fail_on_python_3_14_or_with_torchvision():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = map(Requirement, project["optional-dependencies"]["flwr-datasets"])
    (versions,) = (one.specifier for one in needed if one.name == "datasets" and not one.marker)
    assert [*versions.filter(["4.3.0", "4.8.3", "4.8.4"])] == ["4.8.4"]
