"""Inputs and stored weights for the networks of torchvision and timm."""

import pytest
import timm
import torch
from torch.nn import functional as F

CIFAR = (3, 32, 32)
MEAN, STD = (
    torch.tensor(each, dtype=torch.float64).view(3, 1, 1)
    for each in ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
)


def seeded(make, *arguments, **named):
    torch.manual_seed(0)
    return make(*arguments, **named)


def resized(x, side):
    return F.interpolate(x, side, mode="bilinear", antialias=True)


@pytest.fixture
def stored(here):
    """A tiny network in the folder `stored`, as the Hub holds it, that expects other constants."""
    network = seeded(timm.create_model, "test_resnet", num_classes=10)
    network.pretrained_cfg |= {
        "input_size": (3, 48, 48),
        "mean": (0.2, 0.4, 0.6),
        "std": (0.5,) * 3,
    }
    network.pretrained_cfg["num_classes"] = 10
    timm.models._hub.save_for_hf(network, here / "stored", safe_serialization=True)
    return network
