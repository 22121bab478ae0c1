"""Arrays, tables and images in the folders of sites."""

import shutil

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image

from tests.support.flower.lab import Lab

COMMON = (
    "dataset=on_nodes dataset.input_shape=[4] dataset.num_classes=3 K=3 H=2 rounds=3"
    " batch_size=4 dtype=float64 model=mlp model.hidden=[5] runtime=loop strategy=fedavg"
)
MODULE = "tests.support.flower.site_examples"
SIZES = (9, 5, 12)


@pytest.fixture
def machines(tmp_path):
    """Three machines' data: an npz, a CSV, an npz; and what they hold."""
    rng = np.random.default_rng(0)
    paths, held = [], []
    for i, size in enumerate(SIZES):
        x = rng.standard_normal((size, 4)).astype(np.float32)
        y = rng.integers(0, 3, size)
        if i == 1:
            path = tmp_path / f"{i}.csv"
            rows = [",".join(map(repr, map(float, a))) + f",{b}" for a, b in zip(x, y, strict=True)]
            path.write_text("\n".join(["a,b,c,d,y", *rows]) + "\n")
        else:
            path = tmp_path / f"{i}.npz"
            np.savez(path, x=x, y=y)
        paths.append({"data": str(path)})
        held.append((torch.from_numpy(x), torch.from_numpy(y)))
    return paths, held


def write_function(folder, body):
    (folder / "loader.py").write_text(f"from {MODULE} import *\ndef load():\n    {body}\n")
    # Python trusts the bytecode of a file that has kept its size within one second.
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return f"{folder}/loader.py:load"


def write_images(folder, classes="ab", count=3, seed=0):
    """Write images of different sizes."""
    rng = np.random.default_rng(seed)
    for name in classes:
        (folder / name).mkdir(parents=True)
        for number in range(count):
            pixels = rng.integers(256, size=(5 + number, 7, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number}.png")
    return str(folder)


def give_images(lab, size=4):
    """Give each site train/ and test/; return a lab whose nodes share all these images."""
    for seed, name in enumerate(lab.names):
        lab.configs[name] |= {"data": str(lab.home / name / "images"), "columns": ""}
        for split, count in (("train", 5 + seed), ("test", 1 + seed)):
            folder = write_images(lab.home / name / "images" / split, "ab", count, count)
            shutil.copytree(folder, lab.home / "all" / split / name)
    common = f"dataset.size={size} K=3"
    lab.data, shared = f"dataset=on_nodes dataset.num_classes=2 {common}", Lab(lab.home / "shared")
    shared.share_data(
        f"dataset=imagefolder dataset.path={lab.home}/all dataset.clients=true {common}"
    )
    return shared


def read_scores(lab):
    return pd.read_csv(lab.folder / "clients.csv")[["test_examples", "loss"]].to_dict("list")
