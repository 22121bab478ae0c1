"""Fit a network of torchvision or timm to a dataset's images, and replace its BatchNorm.

Give a library's network images of the size, channels and scale that it expects.

A forward pre-hook converts the images, so the network keeps its class and its parameter names, and
its weights load into the library's own model.

Replace batch normalization with group normalization.

The average of running means and variances of clients with different data fits no client, and
strategies whose clients keep their own models cannot average them. A model with GroupNorm has no
buffers and runs under every strategy.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path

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


@dataclass(frozen=True)
class Adaptation:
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
            self._replace_batch_norm(network, is_pretrained=expected is not None)
        if self.image_size is not None:
            size = (self.image_size, self.image_size)
        if size is not None or tuple(self.input_shape[:-2]) != (3,):
            scaling = self.scaling
            dataset_scaling = (
                None if scaling is None else Pixels(tuple(scaling["mean"]), tuple(scaling["std"]))
            )
            ImageInput(size, dataset_scaling, expected).attach(network)
        self._check_size(network, size or self.input_shape[-2:])
        return network

    def _replace_batch_norm(self, network: nn.Module, is_pretrained: bool) -> None:
        if not any(isinstance(one, nn.BatchNorm1d | nn.BatchNorm2d) for one in network.modules()):
            log.warning("model.norm=group has no effect: %s has no BatchNorm", self.name)
        elif is_pretrained:
            log.warning(
                "model.norm=group discards the BatchNorm statistics that the pretrained weights of"
                " %s rely on; to keep them fixed, use model.norm=batch model.buffers=frozen",
                self.name,
            )
        batch_norm_to_group_norm(network, self.groups)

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


def make_unknown_model_error(
    library: str, name: str, known_names: Sequence[str], list_models_call: str
) -> ValueError:
    """Return the error for a model name that a library lacks, with the nearest known names.

    `list_models_call` is the Python call that lists all names, which the message recommends.
    """
    near = format_suggestions(get_close_matches(name.lower(), known_names, n=3))
    return ValueError(
        f"{library} has no model.name={name}{near}; {list_models_call} lists the names"
    )


def warn_of_ignored_pretrained_tag(name: str, architecture: str) -> None:
    """Warn that a model name specifies pretrained weights, but `model.pretrained` is false.

    An example is the `name` "resnet18.a1_in1k", of which only the `architecture` "resnet18" is
    used.
    """
    log.warning(
        "model.name=%s names pretrained weights, which are not loaded without"
        " model.pretrained=true; if that is intended, model.name=%s names only the architecture",
        name,
        architecture,
    )


@contextmanager
def translate_model_load_errors(model_name: str, advice: str) -> Iterator[None]:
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


def _renormalize_images(x: Tensor, source_stats: Pixels, target_stats: Pixels) -> Tensor:
    """Convert RGB images from the `source_stats` mean/std normalization to the `target_stats` one.

    The statistics stay Python floats, which work with every device and dtype.
    """
    channels = [
        (channel * old_std + (old_mean - mean)) / std
        for channel, (old_mean, old_std), (mean, std) in zip(
            x.unbind(1),
            _list_rgb_statistics(source_stats),
            _list_rgb_statistics(target_stats),
            strict=True,
        )
    ]
    return torch.stack(channels, dim=1)


def _list_rgb_statistics(normalization: Pixels) -> list[tuple[float, float]]:
    """Return the normalization's (mean, std) for R, G and B; a grayscale pair is repeated."""
    return [*zip(normalization.mean, normalization.std, strict=True)] * (
        3 // len(normalization.mean)
    )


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
    if isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
        return _convert_to_group_norm(module, groups)
    for name, child in module.named_children():
        setattr(module, name, batch_norm_to_group_norm(child, groups))
    return module


def _convert_to_group_norm(norm: nn.BatchNorm1d | nn.BatchNorm2d, groups: int) -> nn.GroupNorm:
    """Return a GroupNorm with gcd(groups, channels) groups that reuses a BatchNorm's parameters."""
    channels = norm.num_features
    groups = math.gcd(groups, channels)
    if any(kind.__name__ == "BatchNormAct2d" for kind in type(norm).__mro__):
        # timm fuses dropout and the activation into its subclass of BatchNorm2d.
        from timm.layers.norm_act import GroupNormAct

        new = GroupNormAct(channels, groups, norm.eps, norm.affine)
        for part in ("drop", "act"):
            setattr(new, part, getattr(norm, part))
    else:
        new = nn.GroupNorm(groups, channels, norm.eps, norm.affine)
    if norm.affine:
        # The same parameters and not copies, which keeps device, dtype and requires_grad.
        new.weight = norm.weight
        new.bias = norm.bias
    new.training = norm.training
    return new
