"""Runs of the networks of torchvision and timm."""

# ruff: noqa: F811 - imported fixtures

import sys

import numpy as np
import pytest
import timm
import torch
from PIL import Image
from safetensors.torch import load_file
from torch.nn import functional as F

from fedlocal import models
from tests.support.networks import (
    CIFAR,
    MEAN,
    STD,
    resized,
    stored,  # noqa: F401
)

pytestmark = pytest.mark.extended

DIGITS = ("dataset=digits", "dataset.flat=false", "K=2", "H=1", "rounds=1")


def test_a_head_of_the_same_size_is_new_too(stored):
    ours = models.timm(CIFAR, 10, "local-dir:stored", pretrained=True)
    assert torch.equal(ours.conv1[0].weight, stored.conv1[0].weight)
    assert ours.fc.weight.shape == stored.fc.weight.shape
    assert not torch.equal(ours.fc.weight, stored.fc.weight)


def write_images(folder, side):
    """Write two clients with two images of each of two classes; return values in 0..1."""
    images = np.random.default_rng(0).integers(0, 256, (2, 4, side, side, 3), dtype=np.uint8)
    for client, number in np.ndindex(2, 4):
        for part in ("train", "test"):
            path = folder / f"{part}/client{client}/class{number // 2}/{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(images[client, number]).save(path)
    # Datasets hold their images in float32, whatever the dtype of the run is.
    symmetric = 2 * (torch.from_numpy(images).permute(0, 1, 4, 2, 3).float() / 255 - 0.5)
    return (symmetric.double() + 1) / 2


def fine_tuned(network, images, rounds):
    """FedAvg with one full-batch step, which also averages the running statistics."""
    for _ in range(rounds):
        start, ends = {k: v.clone() for k, v in network.state_dict().items()}, []
        for x in images:
            network.load_state_dict(start)
            optimizer = torch.optim.SGD(network.parameters(), 0.05)
            optimizer.zero_grad()
            F.cross_entropy(network(x), torch.tensor([0, 0, 1, 1])).backward()
            optimizer.step()
            ends.append({k: v.clone() for k, v in network.state_dict().items()})
        network.load_state_dict({k: (ends[0][k] + ends[1][k]) / 2 for k in start})
    return network.state_dict()


def assert_a_plain_loop(cli, here, name, side, mean, std, *more):
    images = write_images(here / "images", 16)
    ended = cli(
        *("dataset=imagefolder", "dataset.path=images", "dataset.clients=true", "dataset.size=16"),
        *("dataset.normalize=symmetric", "model=timm", f"model.name='{name}'", *more),
        *("model.pretrained=true", "strategy=fedavg", "K=2", "H=1", "rounds=2", "batch_size=0"),
        *("lr=0.05", "dtype=float64", "seed=5", "hydra.run.dir=run"),
    )
    assert ended.code == 0, ended.err
    torch.manual_seed(5)
    plain = timm.create_model(name, pretrained=True, num_classes=2).double()
    before = plain.layer1[0].bn2.weight.detach().clone()
    inputs = [(resized(x, side) - mean) / std for x in images]
    expected, found = fine_tuned(plain, inputs, 2), load_file(here / "run/model.safetensors")
    assert (found["layer1.0.bn2.weight"] - before).abs().max() > 1e-4
    torch.testing.assert_close(found, dict(expected), rtol=0, atol=1e-9)
    return ended


def test_fine_tuning_equals_a_plain_loop(cli, here, stored):
    mean = torch.tensor([0.2, 0.4, 0.6], dtype=torch.float64).view(3, 1, 1)
    ended = assert_a_plain_loop(cli, here, "local-dir:stored", 48, mean, 0.5)
    assert "dataset.size=48 keeps their detail" in ended.out + ended.err


@pytest.mark.slow
def test_a_pretrained_resnet_fine_tunes_as_in_a_plain_loop(cli, here):
    from huggingface_hub import hf_hub_download

    try:
        hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")
    except Exception as error:
        pytest.skip(f"timm/resnet18.a1_in1k cannot be downloaded: {error}")
    assert_a_plain_loop(cli, here, "resnet18.a1_in1k", 64, MEAN, STD, "model.image_size=64")


def test_images_of_unknown_scale_get_a_warning(cli, here, stored):
    x = np.random.default_rng(0).standard_normal((20, *CIFAR), np.float32)
    np.savez(here / "data.npz", x_train=x, y_train=np.arange(20) % 2)
    ended = cli(
        *("dataset=npz", "dataset.path=data.npz", "partition=iid", "K=2", "H=1", "rounds=1"),
        *("model=timm", "model.name='local-dir:stored'", "model.pretrained=true"),
    )
    assert ended.code == 0 and "is unknown, so local-dir:stored gets" in ended.out + ended.err


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("model=torchvision", "model.name must be given"),
        (
            "model=torchvision model.name=resnet_18",
            "model.name=resnet_18 (did you mean resnet18 or",
        ),
        ("model=torchvision model.name=fcn_resnet50", "torchvision has no model.name=fcn_resnet50"),
        ("model=torchvision model.name=resnet18.v9", "of resnet18 are IMAGENET1K_V1, DEFAULT"),
        ("model=timm model.name=resnet18.a1_1k", "(did you mean resnet18.a1_in1k or"),
        (
            "model=timm model.name=rsenet18",
            "timm has no model.name=rsenet18 (did you mean resnet18",
        ),
        ("model=timm model.name=resnet200 model.pretrained=true", "no pretrained weights for"),
        ("model=resnet18 model.norm=layer", "norm must be batch or group, got 'layer'"),
        ("model=resnet18 model.groups=0", "groups must be at least 1, got 0"),
        ("model=resnet18 model.image_size=0", "image_size must be at least 1, got 0"),
        ("model=resnet18 dataset.flat=true", "model resnet18 needs images [C, H, W]"),
        ("model=torchvision model.name=squeezenet1_1", "cannot process images of 8x8 pixels ("),
    ],
)
def test_bad_input_gets_one_line(cli, given, words):
    assert words in cli(*DIGITS, *given.split()).refused


def test_weights_of_torchvision_that_cannot_be_downloaded(cli, here, monkeypatch):
    def unreachable(*_, **__):
        raise OSError("Name or service not known")

    monkeypatch.setenv("TORCH_HOME", str(here))
    monkeypatch.setattr(torch.hub, "download_url_to_file", unreachable)
    ended = cli(*DIGITS, "model=mobilenet_v2", "model.pretrained=true")
    (line,) = ended.err.splitlines()
    assert ended.code == 2 and "not known); check the connection, or download https://" in line
    assert line.endswith(f".pth into {here}/hub/checkpoints")


def test_a_hub_that_cannot_be_reached(cli, here, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(here / "empty"))
    line = cli(*DIGITS, "model=timm", "model.name=test_resnet", "model.pretrained=true").refused
    assert "cannot load model test_resnet (" in line and "Hub cannot be reached" in line


def test_the_extra_is_named(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "timm", None)
    assert "uv pip install 'fedlocal[timm]'" in cli(*DIGITS, "model=vit_tiny").refused
