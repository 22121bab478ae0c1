"""Fit a network of torchvision or timm to a dataset's images, and replace its BatchNorm."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path

import torch
from torch import nn

from fedlocal.data.pixels import Pixels
from fedlocal.models.image_input import ImageInput
from fedlocal.models.normalisation import batch_norm_to_group_norm
from fedlocal.models.shapes import check_choice, check_sizes_positive, parse_image_shape
from fedlocal.utils.checks import format_suggestions
from fedlocal.utils.memory import is_out_of_memory
from fedlocal.utils.reading import explain_lfs_pointer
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
