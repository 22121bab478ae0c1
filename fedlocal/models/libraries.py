"""The image classifiers of torchvision and timm, by name."""

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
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

_OFFLINE_ADVICE = (
    "if the Hugging Face Hub cannot be reached, copy the model's repository to this machine and"
    " give model.name=local-dir:FOLDER"
)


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
