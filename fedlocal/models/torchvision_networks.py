"""The image classifiers of torchvision, by name."""

from collections.abc import Mapping, Sequence
from pathlib import Path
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

# Networks that also return the outputs of auxiliary heads, and the names of those heads.
_AUXILIARY_HEADS = {"googlenet": ("aux1", "aux2"), "inception_v3": ("AuxLogits",)}
# Input size of the transformers whose layers depend on it, unless their weights state another.
_FIXED_SIZE = 224


def torchvision(
    input_shape: Sequence[int],
    num_outputs: int,
    name: str,
    pretrained: bool = False,
    norm: str = "batch",
    groups: int = 2,
    image_size: int | None = None,
    scaling: Mapping[str, Sequence[float]] | None = None,
) -> nn.Module:
    """Return an image classifier of torchvision, with a new head for `num_outputs` classes.

    The network keeps its class and its parameter names. A forward pre-hook repeats a grayscale
    channel three times, resizes the images, and scales them as pretrained weights expect.

    Args:
        input_shape: (3, H, W), (1, H, W) or (H, W).
        num_outputs: Number of classes.
        name: Name of the network, such as "resnet18". A suffix selects pretrained weights other
            than torchvision's default, as in "resnet50.IMAGENET1K_V1".
        pretrained: Whether to start from pretrained weights, which torchvision downloads once.
        norm: "batch" keeps the network's layers; "group" replaces every BatchNorm by a GroupNorm.
        groups: Desired number of groups per GroupNorm.
        image_size: Height and width to which images are resized. None takes the size that
            pretrained weights or the layers of a transformer expect, and else keeps the images'.
        scaling: `{"mean": [...], "std": [...]}`, with a number per channel, by which images of
            values from 0 to 1 have been scaled; a run passes those of its dataset. None means that
            the images are already scaled as the pretrained weights expect.

    Raises:
        ValueError: An unknown name, an invalid setting, images that the network cannot process, or
            weights that cannot be loaded.

    >>> torchvision((1, 28, 28), 10, "squeezenet1_1")(torch.zeros(2, 1, 28, 28)).shape
    torch.Size([2, 10])
    """
    adaptation = Adaptation(name, input_shape, norm, groups, image_size, scaling)
    architecture, weights = _resolve_architecture_and_weights(name)
    if not pretrained:
        if "." in name:
            warn_of_ignored_pretrained_tag(name, architecture)
        network, size = _build_untrained(architecture, num_outputs, image_size or _FIXED_SIZE)
        return adaptation.apply(network, size, None)
    network = _load_pretrained(architecture, weights)
    inputs = weights.transforms()
    _replace_head(network, num_outputs)
    (side,) = inputs.crop_size
    return adaptation.apply(network, (side, side), Pixels(tuple(inputs.mean), tuple(inputs.std)))


def _resolve_architecture_and_weights(name: str) -> tuple[str, Any]:
    """Split a name such as "resnet50.IMAGENET1K_V1" into its architecture and weights.

    Returns:
        The architecture's name, and the member of torchvision's `WeightsEnum` that the suffix
        names; without a suffix, the default weights.

    Raises:
        ValueError: torchvision has no such architecture or weights.
    """
    from torchvision import models

    architecture, _, tag = name.lower().partition(".")
    if architecture not in (names := models.list_models(models)):
        raise make_unknown_model_error(
            "torchvision", name, names, "torchvision.models.list_models()"
        )
    weights = models.get_model_weights(architecture).__members__
    if (chosen := tag.upper() or "DEFAULT") not in weights:
        raise ValueError(
            f"torchvision has no model.name={name}; the weights of {architecture} are"
            f" {', '.join(weights)}"
        )
    return architecture, weights[chosen]


def _build_untrained(
    name: str, num_outputs: int, image_size: int
) -> tuple[nn.Module, tuple[int, int] | None]:
    """Build a torchvision network with random weights.

    Returns:
        The network, and the input (height, width) that it requires. ViT and MaxViT are built for
        square images of `image_size`; other networks ignore that argument, and their size is None.
    """
    from torchvision.models import get_model

    if name.startswith(("vit_", "maxvit_")):
        size = (
            {"image_size": image_size}
            if name.startswith("vit_")
            else {"input_size": (image_size, image_size)}
        )
        with translate_model_load_errors(name, "choose another model.image_size"):
            return get_model(name, num_classes=num_outputs, **size), (image_size, image_size)
    options = {"aux_logits": False, "init_weights": True} if name in _AUXILIARY_HEADS else {}
    return get_model(name, num_classes=num_outputs, **options), None


def _load_pretrained(name: str, weights: Any) -> nn.Module:
    """Load a torchvision network with pretrained weights, and remove its auxiliary heads."""
    from torchvision.models import get_model

    folder = Path(torch.hub.get_dir(), "checkpoints")
    advice = f"check the connection, or download {weights.url} into {folder}"
    with translate_model_load_errors(name, advice):
        network = get_model(name, weights=weights, progress=False)
    # torchvision loads these weights only into a network that has the auxiliary heads.
    if name in _AUXILIARY_HEADS:
        for head in _AUXILIARY_HEADS[name]:
            setattr(network, head, None)
        vars(network)["aux_logits"] = False
    return network


def _replace_head(network: nn.Module, num_outputs: int) -> None:
    """Replace a network's last layer, in place, by a new layer with `num_outputs` outputs.

    That layer is a 1x1 convolution in SqueezeNet, and linear in the other networks.
    """
    *_, (path, head) = (
        (path, layer)
        for path, layer in network.named_modules()
        if isinstance(layer, nn.Linear | nn.Conv2d)
    )
    if isinstance(head, nn.Linear):
        network.set_submodule(path, nn.Linear(head.in_features, num_outputs, head.bias is not None))
    else:
        network.set_submodule(path, nn.Conv2d(head.in_channels, num_outputs, 1))
