"""A stand-in for the Hugging Face Hub, and small copies of Flower's datasets."""

import csv
import socket
import string
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

CLASSES = [*string.digits, *string.ascii_uppercase, *string.ascii_lowercase]


class Hub:
    """Serves local folders to `load_dataset`, which builds and reads its real cache."""

    def __init__(self, cache):
        self.cache, self.folders, self.refs = cache, {}, {}
        self.is_reachable, self.requests = True, 0

    def publish(self, repo, folder, commit="a" * 40, ref="main"):
        self.folders[commit] = folder
        self.refs |= {(repo, ref): commit, (repo, commit): commit}

    def download(self, repo_id, filename, revision, **_):
        """Stand in for `hf_hub_download`: only the card exists, in the layout of its cache."""
        from huggingface_hub import errors

        self.requests += 1
        response = SimpleNamespace(headers={}, request=None, status_code=404)
        if not self.is_reachable:
            raise errors.LocalEntryNotFoundError("An error happened while trying to locate it")
        if (repo_id, "main") not in self.refs:
            raise errors.RepositoryNotFoundError("404", response=response)
        if (commit := self.refs.get((repo_id, revision or "main"))) is None:
            raise errors.RevisionNotFoundError("404", response=response)
        if filename != "README.md":
            raise errors.EntryNotFoundError("404")
        root = self.cache / f"datasets--{repo_id.replace('/', '--')}"
        card = root / "snapshots" / commit / filename
        for file, text in ((card, ""), (root / "refs" / (revision or "main"), commit)):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        return str(card)

    def factory(self, repo, commit_hash, **_):
        """Stand in for the class that lists the files of a commit."""
        from datasets.load import LocalDatasetModuleFactory

        local = LocalDatasetModuleFactory(str(self.folders[commit_hash])).get_module()
        names = {"repo_id": repo, "dataset_name": Path(repo).name}
        module = replace(local, hash=commit_hash, builder_kwargs=local.builder_kwargs | names)
        return SimpleNamespace(get_module=lambda: module)


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch):
    """An empty Hub with empty caches; a test that tries to connect anywhere fails."""
    import datasets
    import huggingface_hub

    stand_in, attempts = Hub(tmp_path / "hub"), []

    def refuse(*address, **_):
        attempts.append(address)
        raise OSError("tests do not connect")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(stand_in.cache))
    monkeypatch.setattr(huggingface_hub.HfApi, "hf_hub_download", stand_in.download)
    monkeypatch.setattr(datasets.load, "HubDatasetModuleFactory", stand_in.factory)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "datasets")
    monkeypatch.setattr(datasets.config, "DOWNLOADED_DATASETS_PATH", tmp_path / "downloads")
    yield stand_in
    assert not attempts


def write_femnist(folder, images, writers, labels):
    """Write the layout of flwrlabs/femnist, and return the folder."""
    import datasets

    columns = {
        "image": [*map(Image.fromarray, images)],
        "writer_id": writers,
        "hsf_id": [0] * len(images),
        "character": labels,
    }
    table = datasets.Dataset.from_dict(columns)
    table = table.cast_column("character", datasets.ClassLabel(names=CLASSES))
    (folder / "data").mkdir(parents=True)
    table.to_parquet(folder / "data/train-00000-of-00001.parquet")
    return folder


def speech(length, seed):
    """Return a random text, with the characters that CSV files quote."""
    return "".join(np.random.default_rng(seed).choice([*string.ascii_letters, *' ,"0'], length))


def windows_of(roles):
    """Return the rows (role, 80 characters, next character) of each role's text."""
    return [
        (role, text[i : i + 80], text[i + 80])
        for role, text in roles.items()
        for i in range(len(text) - 80)
    ]


def write_shakespeare(folder, rows):
    """Write the layout of flwrlabs/shakespeare, and return the folder."""
    folder.mkdir(exist_ok=True)
    with (folder / "shakespeare.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("character_id", "x", "y"), *rows])
    (folder / "README.md").write_text(
        "---\nconfigs:\n- config_name: default\n  data_files:\n  - split: train\n"
        "    path: shakespeare.csv\n---\n"
    )
    return folder
