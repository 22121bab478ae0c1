"""The image classifiers of timm, by name."""

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from fedlocal.data.pixels import Pixels
from fedlocal.models.adaptation import (
    Adaptation,
    make_unknown_model_error,
    translate_model_load_errors,
    warn_of_ignored_pretrained_tag,
)

_OFFLINE_ADVICE = (
    "if the Hugging Face Hub cannot be reached, copy the model's repository to this machine and"
    " give model.name=local-dir:FOLDER"
)


def timm(
    input_shape: Sequence[int],
    num_outputs: int,
    name: str,
    pretrained: bool = False,
    norm: str = "batch",
    groups: int = 2,
    image_size: int | None = None,
    scaling: Mapping[str, Sequence[float]] | None = None,
) -> nn.Module:
    """Return an image classifier of timm, with a new head for `num_outputs` classes.

    The network keeps its class and its parameter names. A forward pre-hook repeats a grayscale
    channel three times, resizes the images, and scales them as pretrained weights expect.

    Args:
        input_shape: (3, H, W), (1, H, W) or (H, W).
        num_outputs: Number of classes.
        name: What `timm.create_model` takes: a name such as "resnet18" or "resnet18.a1_in1k",
            "hf-hub:ORG/NAME" or "local-dir:FOLDER".
        pretrained: Whether to start from pretrained weights, which timm downloads once.
        norm: "batch" keeps the network's layers; "group" replaces every BatchNorm by a GroupNorm.
        groups: Desired number of groups per GroupNorm.
        image_size: Height and width to which images are resized. None takes the size that
            pretrained weights or the layers of a transformer expect, and else keeps the images'.
        scaling: `{"mean": [...], "std": [...]}`, with a number per channel, by which images of
            values from 0 to 1 have been scaled; a run passes those of its dataset. None means that
            the images are already scaled as the pretrained weights expect.

    Raises:
        ImportError: timm is missing.
        ValueError: An unknown name, an invalid setting, images that the network cannot process, or
            weights that cannot be loaded.
    """
    if find_spec("timm") is None:
        raise ImportError(f"model {name} needs the package timm: uv pip install 'fedlocal[timm]'")
    adaptation = Adaptation(name, input_shape, norm, groups, image_size, scaling)
    network = _create_network(name, num_outputs, pretrained, image_size)
    config = network.pretrained_cfg
    if not pretrained and (":" in name or "." in name):
        warn_of_ignored_pretrained_tag(
            name, config["architecture"] if ":" in name else name.split(".")[0]
        )
    if pretrained and config.get("num_classes") == num_outputs:
        # timm keeps a head of the same size, although its classes differ.
        network.reset_classifier(num_outputs)
    _, height, width = config["input_size"]
    size = (height, width) if pretrained or config.get("fixed_input_size") else None
    expected = Pixels(tuple(config["mean"]), tuple(config["std"])) if pretrained else None
    return adaptation.apply(network, size, expected)


def _create_network(name: str, num_outputs: int, pretrained: bool, image_size: int | None) -> Any:
    """Create a timm network, passing `image_size` only to one whose input size is fixed."""
    from timm import create_model

    def create(advice: str, **size: Any) -> Any:
        with translate_model_load_errors(name, advice):
            return create_model(name, pretrained, num_classes=num_outputs, **size)

    if ":" not in name:
        config = _get_pretrained_config(name, pretrained)
        size = {"img_size": image_size} if config.fixed_input_size else {}
        return create(_OFFLINE_ADVICE if pretrained else "check model.image_size", **size)
    # A name with a source is not in timm's registry; only its network tells which sizes fit.
    random_state = torch.get_rng_state()
    network = create(_OFFLINE_ADVICE)
    is_fixed = network.pretrained_cfg.get("fixed_input_size")
    if image_size is None or not is_fixed or _accepts_image_size(network, image_size):
        return network
    del network
    torch.set_rng_state(random_state)
    return create("check model.image_size", img_size=image_size)


@torch.no_grad()
def _accepts_image_size(network: nn.Module, side: int) -> bool:
    """Return whether a forward pass succeeds on an RGB image of `side` x `side` pixels."""
    try:
        network.eval()(torch.zeros(1, 3, side, side))
    except RuntimeError, AssertionError, ValueError:
        return False
    network.train()
    return True


def _get_pretrained_config(name: str, pretrained: bool) -> Any:
    """Return timm's `PretrainedCfg` (input size, normalization, weights) for a model name.

    Raises:
        ValueError: timm does not know the name, or `pretrained` is true and it has no weights.
    """
    from timm import models

    names = [*models.list_models(), *models.list_models(include_tags=True)]
    if not models.is_model(name) or ("." in name and name not in names):
        raise make_unknown_model_error(
            "timm", name, sorted({*names}), "timm.list_models(include_tags=True)"
        )
    config = models.get_pretrained_cfg(name) or models.PretrainedCfg()
    if pretrained and not config.has_weights:
        raise ValueError(
            f"timm has no pretrained weights for model.name={name}; set model.pretrained=false, or"
            " choose one of timm.list_pretrained()"
        )
    return config
