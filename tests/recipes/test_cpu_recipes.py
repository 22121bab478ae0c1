"""The recipes that a CPU runs within an hour, on their real data."""

import csv
import gzip
import json
import re
import struct

import numpy as np
import pytest
import torch
import yaml
from safetensors.torch import load_file
from torchvision.transforms.functional import resize, to_pil_image, to_tensor

from fedlocal.builders.run import build
from fedlocal.data import mnist
from fedlocal.models import lenet5
from fedlocal.settings.compose import build_run_metadata, compose
from partitions import niid_bench
from tests.support.paths import ROOT
from tests.support.real_data import find_real_data


@pytest.mark.slow
def test_flamby_heart_is_within_the_published_spread(cli, here):
    path = f"dataset.path={find_real_data('heart_disease')}"
    outcome = cli("-m", "experiment=flamby_heart", path, "device=cpu", "hydra.sweep.dir=s")
    assert outcome.code == 0, outcome.err
    with (here / "s/published.csv").open() as file:
        rows = {row["strategy"]: row for row in csv.DictReader(file)}
    assert [*rows] == ["fedavg", "fedprox", "scaffold", "fedadam", "fedyogi", "fedadagrad"]
    for method, row in rows.items():
        assert row["n"] == "5" and abs(float(row["difference"])) < float(row["published_std"]), (
            method
        )


@pytest.mark.extended
def test_mcmahan_mnist_has_the_papers_split_and_network(cli, here):
    given = (
        f"experiment=mcmahan_mnist dataset.root={find_real_data('MNIST').parent} partition=shards"
    )
    job = build(compose(given).cfg)
    assert len(job.simulation.start) == 199_210
    held = [job.labels[np.concatenate(chunks)] for chunks in job.partition.chunks]
    assert [len(labels) for labels in held] == [600] * 100
    # Nine of the 200 shards lie on the boundary between two digits.
    assert sum(len(set(labels)) > 2 for labels in held) <= 9
    inputs = job.simulation.clients.x
    assert (inputs.min(), inputs.max()) == (0, 1)
    assert "changed: rounds=2" in cli(*given.split(), "rounds=2", "hydra.run.dir=run").out
    summary = json.loads((here / "run/summary.json").read_text())
    assert summary["local_steps"] == 120 and summary["published"]["results"][0]["value"] == 664


def test_mcmahan_mnist_is_not_comparable():
    record = build_run_metadata(compose("experiment=mcmahan_mnist dataset.root=DIR"))["published"]
    assert "learning rates" in record["incomparable"][0]


def test_mnist_is_resized_as_in_the_code_of_vrl_sgd(tmp_path):
    root = find_real_data("MNIST").parent
    packed = (root / "MNIST/raw/t10k-images-idx3-ubyte.gz").read_bytes()
    images = np.frombuffer(gzip.decompress(packed), np.uint8, offset=16).reshape(-1, 28, 28)
    resized = torch.stack([to_tensor(resize(to_pil_image(x), [32, 32])) for x in images[:50]])
    # A folder with these images alone, since the loader resizes all that it finds.
    (raw := tmp_path / "MNIST/raw").mkdir(parents=True)
    for part in ("train", "t10k"):
        header = struct.pack(">4i", 2051, 50, 28, 28)
        (raw / f"{part}-images-idx3-ubyte").write_bytes(header + images[:50].tobytes())
        (raw / f"{part}-labels-idx1-ubyte").write_bytes(
            struct.pack(">2i", 2049, 50) + bytes(range(10)) * 5
        )
    torch.testing.assert_close(mnist(tmp_path, size=32).x_test, (resized - 0.1307) / 0.3081)


@pytest.mark.parametrize("size", [0, 31.5, "32", True, 10_000])
def test_an_invalid_size_is_refused(size):
    with pytest.raises(ValueError, match=r"dataset\.size must be"):
        mnist("DIR", size=size)


@pytest.mark.slow
def test_vrl_sgd_paper_begins_with_its_warm_start(cli, here):
    root = f"dataset.root={find_real_data('MNIST').parent}"
    assert cli("experiment=vrl_sgd_paper_start", root, "rounds=1").code == 0
    run = compose(f"experiment=vrl_sgd_paper {root}")
    job, weights = build(run.cfg), load_file(here / "vrl_sgd_paper_start/model.safetensors")
    assert torch.equal(job.simulation.start[:150], weights["0.weight"].flatten())
    blocks = np.argsort(job.labels, kind="stable").reshape(8, 7500)
    assert [sorted(held) for held in job.partition] == np.sort(blocks).tolist()
    assert job.simulation.rounds == 1152
    assert [one["value"] for one in build_run_metadata(run)["published"]["results"]] == [
        0.0301,
        98.7,
    ]


def test_niid_bench_has_the_client_sizes_of_the_published_split():
    expected = np.bincount(np.load(find_real_data("niid_bench_cifar10_clients.npy")))
    split = niid_bench(np.repeat(range(10), 5000), 10, seed=2020)
    assert [*map(len, split)] == expected.tolist()


@pytest.mark.parametrize("alpha", [1e-300, 1e-4, 1e300])
def test_niid_bench_covers_all_examples_at_extreme_alphas(alpha):
    split = niid_bench(np.arange(200) % 10, 5, seed=0, alpha=alpha)
    assert sorted(np.concatenate([*split])) == [*range(200)]


def test_niid_bench_fashion_mnist_has_the_unpadded_network():
    cfg = compose("experiment=niid_bench_fashion_mnist dataset.root=DIR").cfg
    model = lenet5((1, 28, 28), 10, padding=cfg.model.padding)
    assert sum(one.numel() for one in model.parameters()) == 156 + 2416 + 257 * 120 + 10164 + 850
    assert model(torch.zeros(2, 1, 28, 28)).shape == (2, 10)


@pytest.mark.extended
def test_the_manual_has_every_published_result():
    page = (ROOT / "docs/sweeps/reproduce.md").read_text()
    for path in (ROOT / "conf/experiment").glob("*.yaml"):
        if (block := yaml.safe_load(path.read_text()).get("published")) is None:
            continue
        (row,) = re.findall(rf"^\| `{path.stem}` .*", page, re.M)
        text = page if "table above" in row else row
        stated = {*map(float, re.findall(r"\d+\.?\d*", text))}
        values = (one for source in block["sources"] for one in source["results"].values())
        assert {np.ravel(one)[0] for one in values} <= stated, path.stem
