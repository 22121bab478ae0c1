"""The image classifiers of torchvision and timm, adapted to a dataset's images.

A forward pre-hook gives a network images of the size, channels and scale that it expects. The
network thus keeps its class and its parameter names, and its weights load into the library's model.

GroupNorm can replace BatchNorm. The average of running means and variances of clients with
different data fits no client, and strategies whose clients keep their own models cannot average
them. A model with GroupNorm has no buffers and runs under every strategy.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from difflib import get_close_matches
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.pixels import Pixels
from fedlocal.models.shapes import check_choice, check_sizes_positive, parse_image_shape
from fedlocal.utils.checks import format_suggestions
from fedlocal.utils.files.reading import explain_lfs_pointer
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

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
    adaptation = _Adaptation(name, input_shape, norm, groups, image_size, scaling)
    architecture, weights = _resolve_architecture_and_weights(name)
    if not pretrained:
        if "." in name:
            _warn_of_ignored_pretrained_tag(name, architecture)
        network, size = _build_untrained(architecture, num_outputs, image_size or _FIXED_SIZE)
        return adaptation.apply(network, size, None)
    network = _load_pretrained(architecture, weights, num_outputs)
    inputs = weights.transforms()
    (side,) = inputs.crop_size
    return adaptation.apply(network, (side, side), Pixels(tuple(inputs.mean), tuple(inputs.std)))


def _resolve_architecture_and_weights(name: str) -> tuple[str, Any]:
    """Split a name such as "resnet50.IMAGENET1K_V1" into its architecture and its weights.

    A name without a suffix has the default weights. An unknown name raises ValueError.
    """
    from torchvision import models

    architecture, _, tag = name.lower().partition(".")
    if architecture not in (names := models.list_models(models)):
        raise _make_unknown_model_error(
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
        size = (image_size, image_size)
        options = {"image_size": image_size} if name.startswith("vit_") else {"input_size": size}
        with _translate_model_load_errors(name, "choose another model.image_size"):
            return get_model(name, num_classes=num_outputs, **options), size
    options = {"aux_logits": False, "init_weights": True} if name in _AUXILIARY_HEADS else {}
    return get_model(name, num_classes=num_outputs, **options), None


def _load_pretrained(name: str, weights: Any, num_outputs: int) -> nn.Module:
    """Load a pretrained torchvision network, with a new head and without auxiliary heads."""
    from torchvision.models import get_model

    folder = Path(torch.hub.get_dir(), "checkpoints")
    advice = f"check the connection, or download {weights.url} into {folder}"
    with _translate_model_load_errors(name, advice):
        network = get_model(name, weights=weights, progress=False)
    # torchvision loads these weights only into a network that has the auxiliary heads.
    if name in _AUXILIARY_HEADS:
        for auxiliary_head in _AUXILIARY_HEADS[name]:
            setattr(network, auxiliary_head, None)
        vars(network)["aux_logits"] = False

    # The last layer is a 1x1 convolution in SqueezeNet, and linear in the other networks.
    *_, (path, head) = (
        (path, layer)
        for path, layer in network.named_modules()
        if isinstance(layer, nn.Linear | nn.Conv2d)
    )
    if isinstance(head, nn.Linear):
        network.set_submodule(path, nn.Linear(head.in_features, num_outputs, head.bias is not None))
    else:
        network.set_submodule(path, nn.Conv2d(head.in_channels, num_outputs, 1))
    return network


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
    adaptation = _Adaptation(name, input_shape, norm, groups, image_size, scaling)
    network = _create_network(name, num_outputs, pretrained, image_size)
    config = network.pretrained_cfg
    if not pretrained and (":" in name or "." in name):
        _warn_of_ignored_pretrained_tag(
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
        with _translate_model_load_errors(name, advice):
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
        raise _make_unknown_model_error(
            "timm", name, sorted({*names}), "timm.list_models(include_tags=True)"
        )
    config = models.get_pretrained_cfg(name) or models.PretrainedCfg()
    if pretrained and not config.has_weights:
        raise ValueError(
            f"timm has no pretrained weights for model.name={name}; set model.pretrained=false, or"
            " choose one of timm.list_pretrained()"
        )
    return config


@dataclass(frozen=True)
class _Adaptation:
    """Settings that adapt a torchvision or timm network to a dataset's images.

    Attributes:
        name: Name of the network, for messages.
        input_shape: Shape of one image: (3, H, W), (1, H, W) or (H, W).
        norm: "batch" keeps the network's layers; "group" replaces every BatchNorm by a GroupNorm.
        groups: Desired number of groups per GroupNorm.
        image_size: Side to which images are resized; None takes the network's own size, if any.
        scaling: Per-channel `mean` and `std` with which the dataset has normalized its images;
            None if they are already normalized as the network expects.
    """

    name: str
    input_shape: Sequence[int]
    norm: str
    groups: int
    image_size: int | None
    scaling: Mapping[str, Sequence[float]] | None

    def __post_init__(self) -> None:
        """Raise ValueError for invalid settings, before anything is downloaded."""
        channels, _, _ = parse_image_shape(self.input_shape, self.name, min_side=1)
        if channels not in (1, 3):
            raise ValueError(
                f"model {self.name} needs grayscale or RGB images [C, H, W], but an example has"
                f" shape {list(self.input_shape)}; use model=resnet18_gn for {channels} channels"
            )
        check_choice(self.name, "norm", self.norm, ("batch", "group"))
        size = {} if self.image_size is None else {"image_size": self.image_size}
        check_sizes_positive(self.name, {"groups": self.groups} | size)
        if self.scaling is not None and not _is_valid_mean_and_std(self.scaling, channels):
            raise ValueError(
                f"model {self.name}: scaling must have the lists mean and std, with a number for"
                f" each of {channels} channels and std above 0, got {self.scaling!r}"
            )

    def apply(
        self, network: nn.Module, size: tuple[int, int] | None, expected: Pixels | None
    ) -> nn.Module:
        """Replace BatchNorm if requested and add input conversion, in place; return the network.

        Args:
            network: The library's network, with a head for the dataset's classes.
            size: Input size that its weights or its layers expect; None if there is none.
            expected: Scaling that its pretrained weights expect; None without such weights.

        Raises:
            ValueError: The network cannot process images of the resulting size.
        """
        if self.norm == "group":
            if not any(isinstance(m, nn.BatchNorm1d | nn.BatchNorm2d) for m in network.modules()):
                log.warning("model.norm=group has no effect: %s has no BatchNorm", self.name)
            elif expected is not None:
                log.warning(
                    "model.norm=group discards the BatchNorm statistics that the pretrained weights"
                    " of %s rely on; to keep them fixed, use model.norm=batch model.buffers=frozen",
                    self.name,
                )
            batch_norm_to_group_norm(network, self.groups)
        if self.image_size is not None:
            size = (self.image_size, self.image_size)
        if size is not None or tuple(self.input_shape[:-2]) != (3,):
            given = None
            if self.scaling is not None:
                given = Pixels(tuple(self.scaling["mean"]), tuple(self.scaling["std"]))
            ImageInput(size, given, expected).attach(network)
        self._check_size(network, size or self.input_shape[-2:])
        return network

    @torch.no_grad()
    def _check_size(self, network: nn.Module, size: Sequence[int]) -> None:
        """Run a trial forward pass; raise ValueError if the network rejects this image size."""
        try:
            network.eval()(torch.zeros(1, *self.input_shape))
        except (RuntimeError, AssertionError, ValueError) as error:
            if is_out_of_memory(error):
                raise
            advice = "set model.image_size=224 to resize them"
            if self.image_size is not None:
                advice = "choose another model.image_size"
            raise ValueError(
                f"model {self.name} cannot process images of {size[0]}x{size[1]} pixels"
                f" ({_summarize_error(error)}); {advice}"
            ) from error
        network.train()


def _is_valid_mean_and_std(scaling: Mapping[str, Sequence[float]], channels: int) -> bool:
    """Return whether `scaling` holds valid statistics for normalizing images.

    Its "mean" and "std" must be sequences of the same length, either 1 or `channels`, and every
    standard deviation must be positive.
    """
    lists = [scaling.get(key) for key in ("mean", "std")]
    fits = all(isinstance(one, Sequence) and len(one) in (1, channels) for one in lists)
    return fits and len(scaling["mean"]) == len(scaling["std"]) and min(scaling["std"]) > 0


def _make_unknown_model_error(
    library: str, name: str, known_names: Sequence[str], list_models_call: str
) -> ValueError:
    """Return the error for a model name that a library lacks, with the nearest known names."""
    near = format_suggestions(get_close_matches(name.lower(), known_names, n=3))
    return ValueError(
        f"{library} has no model.name={name}{near}; {list_models_call} lists the names"
    )


def _warn_of_ignored_pretrained_tag(name: str, architecture: str) -> None:
    """Warn that a name such as "resnet18.a1_in1k" has no effect beyond its `architecture`."""
    log.warning(
        "model.name=%s names pretrained weights, which are not loaded without"
        " model.pretrained=true; if that is intended, model.name=%s names only the architecture",
        name,
        architecture,
    )


@contextmanager
def _translate_model_load_errors(model_name: str, advice: str) -> Iterator[None]:
    """Turn an error in loading `model_name` into a one-line ValueError that ends in `advice`.

    Typical causes are a failed download or a damaged weights file. Out-of-memory errors propagate.
    """
    try:
        yield
    except Exception as error:
        if is_out_of_memory(error):
            raise
        advice = explain_lfs_pointer(Path(model_name.removeprefix("local-dir:"))) or advice
        raise ValueError(
            f"cannot load model {model_name} ({_summarize_error(error)}); {advice}"
        ) from error


def _summarize_error(error: Exception) -> str:
    """Return an error's message as one line of at most 200 characters; its type name if empty."""
    return " ".join(str(error).split())[:200] or type(error).__name__


@dataclass(frozen=True)
class ImageInput:
    """Forward pre-hook that turns grayscale or RGB images into the RGB input of a network.

    Attributes:
        size: Height and width to resize to; None keeps the size.
        given: The mean and std with which incoming images are normalized; None skips rescaling.
        expected: The mean and std of the normalization that the network expects; None skips
            rescaling.
    """

    size: tuple[int, int] | None
    given: Pixels | None
    expected: Pixels | None

    def attach(self, network: nn.Module) -> None:
        """Register the hook, and keep it as the network's attribute `image_input`."""
        network.register_forward_pre_hook(self)
        vars(network)["image_input"] = self

    def __call__(self, network: nn.Module, inputs: tuple[Tensor]) -> Tensor:
        """Map [batch, H, W] or [batch, 1 or 3, H, W] -> [batch, 3, height, width]."""
        (x,) = inputs
        x = (x.unsqueeze(1) if x.dim() == 3 else x).expand(-1, 3, -1, -1)
        if self.given is not None and self.expected is not None and self.given != self.expected:
            x = _renormalize_images(x, self.given, self.expected)
        if self.size is None or x.shape[2:] == self.size:
            return x
        shrinks = x.shape[2] > self.size[0] or x.shape[3] > self.size[1]
        return F.interpolate(x, self.size, mode="bilinear", antialias=shrinks)


def _renormalize_images(x: Tensor, given: Pixels, expected: Pixels) -> Tensor:
    """Convert RGB images from the `given` normalization to the `expected` one."""
    # The statistics stay Python floats, which work with every device and dtype.
    old = _list_rgb_statistics(given)
    new = _list_rgb_statistics(expected)
    channels = [
        (channel * old_std + (old_mean - mean)) / std
        for channel, (old_mean, old_std), (mean, std) in zip(x.unbind(1), old, new, strict=True)
    ]
    return torch.stack(channels, dim=1)


def _list_rgb_statistics(normalization: Pixels) -> list[tuple[float, float]]:
    """Return the normalization's (mean, std) for R, G and B; a grayscale pair is repeated."""
    pairs = [*zip(normalization.mean, normalization.std, strict=True)]
    return pairs * (3 // len(pairs))


def batch_norm_to_group_norm[Module: nn.Module](
    module: Module, groups: int = 2
) -> Module | nn.GroupNorm:
    """Replace every BatchNorm1d and BatchNorm2d, at any depth, by a GroupNorm.

    Scale and shift keep their values, and so do the activations that timm fuses into its BatchNorm
    layers. A layer gets gcd(groups, channels) groups.

    Sources: Wu and He. Group Normalization. 2018. https://arxiv.org/abs/1803.08494. For federated
    learning: Hsieh et al. 2020. https://arxiv.org/abs/1910.00189

    Args:
        module: Model, changed in place.
        groups: Desired number of groups, at least 1.

    Returns:
        `module`, or its replacement if it is a BatchNorm itself.

    Raises:
        ValueError: groups < 1.

    >>> norm = batch_norm_to_group_norm(nn.BatchNorm2d(6), groups=4)
    >>> norm.num_groups, norm.num_channels
    (2, 6)
    """
    if groups < 1:
        raise ValueError(f"groups must be at least 1, got {groups}")
    if not isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
        for name, child in module.named_children():
            setattr(module, name, batch_norm_to_group_norm(child, groups))
        return module

    channels = module.num_features
    groups = math.gcd(groups, channels)
    if any(kind.__name__ == "BatchNormAct2d" for kind in type(module).__mro__):
        # timm fuses dropout and the activation into its subclass of BatchNorm2d.
        from timm.layers.norm_act import GroupNormAct

        new = GroupNormAct(channels, groups, module.eps, module.affine)
        for part in ("drop", "act"):
            setattr(new, part, getattr(module, part))
    else:
        new = nn.GroupNorm(groups, channels, module.eps, module.affine)
    if module.affine:
        # The same parameters and not copies, which keeps device, dtype and requires_grad.
        new.weight = module.weight
        new.bias = module.bias
    new.training = module.training
    return new
