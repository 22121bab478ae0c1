"""Give a library's network images of the size, channels and scale that it expects.

A forward pre-hook converts the images, so the network keeps its class and its parameter names, and
its weights load into the library's own model.
"""

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.pixels import Pixels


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
