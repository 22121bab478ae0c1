"""Residual networks for small images, with GroupNorm instead of BatchNorm.

    He, Zhang, Ren, Sun. Deep Residual Learning for Image Recognition. 2016.
    https://arxiv.org/abs/1512.03385
    Two groups per layer as in Reddi et al. Adaptive Federated Optimization. 2021.
    https://arxiv.org/abs/2003.00295

The first layer keeps the image size. That of torchvision's ResNet-18 (`model=resnet18`) shrinks a
32x32 image to 8x8 before the first block.
"""

import math
from collections.abc import Sequence

from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.models.shapes import build_channel_unsqueeze_layers, check_choice, parse_image_shape


def resnet20_gn(input_shape: Sequence[int], num_outputs: int, groups: int = 2) -> nn.Module:
    """Return ResNet-20 with GroupNorm, which has 0.27 million parameters.

    This is the architecture of section 4.2 of the ResNet paper: stages of 16, 32 and 64 channels,
    with parameter-free shortcuts.

    Args:
        input_shape: (C, H, W), at least 8x8 pixels.
        num_outputs: Number of classes.
        groups: Desired number of groups per GroupNorm.

    Raises:
        ValueError: Not an image, too small an image, or groups < 1.
    """
    return _build_resnet("resnet20_gn", input_shape, num_outputs, groups, (16, 32, 64), 3, False)


def resnet18_gn(
    input_shape: Sequence[int], num_outputs: int, groups: int = 2, init: str = "he"
) -> nn.Module:
    """Return ResNet-18 with GroupNorm for small images, which has 11.2 million parameters.

    The first convolution is 3x3, the stages have 64 to 512 channels, and the downsampling shortcuts
    are 1x1 convolutions.

    Args:
        input_shape: (C, H, W), at least 8x8 pixels.
        num_outputs: Number of classes.
        groups: Desired number of groups per GroupNorm.
        init: Initial weights of the convolutions: "he" for He-normal weights by fan-out, as in
            torchvision, or "random" for those of `torch.nn.Conv2d`, as in FedMLB's code.

    Raises:
        ValueError: Not an image, too small an image, groups < 1, or another `init`.
    """
    check_choice("resnet18_gn", "init", init, ("he", "random"))
    model = _build_resnet(
        "resnet18_gn", input_shape, num_outputs, groups, (64, 128, 256, 512), 2, True
    )
    for layer in model.modules():
        if init == "random" and isinstance(layer, nn.Conv2d):
            layer.reset_parameters()
    return model


class PadShortcut(nn.Module):
    """Parameter-free ResNet shortcut (option A): subsample by 2, and zero-pad the new channels."""

    def __init__(self, in_channels: int, out_channels: int) -> None:
        super().__init__()
        self.new_channels = out_channels - in_channels

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, in_channels, H, W] -> [batch, out_channels, H / 2, W / 2]."""
        first = self.new_channels // 2
        return F.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, first, self.new_channels - first))


class Block(nn.Module):
    """Residual block: two 3x3 convolutions with GroupNorm, and a shortcut.

    With a stride, the shortcut is a 1x1 convolution if `project` is true, else a `PadShortcut`.
    """

    def __init__(
        self, in_channels: int, out_channels: int, stride: int, groups: int, project: bool
    ) -> None:
        super().__init__()
        self.conv1 = _build_conv(in_channels, out_channels, 3, stride)
        self.norm1 = _build_group_norm(groups, out_channels)
        self.conv2 = _build_conv(out_channels, out_channels, 3)
        self.norm2 = _build_group_norm(groups, out_channels)
        self.shortcut: nn.Module = nn.Identity()
        if stride != 1 and project:
            self.shortcut = nn.Sequential(
                _build_conv(in_channels, out_channels, 1, stride),
                _build_group_norm(groups, out_channels),
            )
        elif stride != 1:
            self.shortcut = PadShortcut(in_channels, out_channels)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, in_channels, H, W] -> [batch, out_channels, H / stride, W / stride]."""
        out = F.relu(self.norm1(self.conv1(x)))
        return F.relu(self.norm2(self.conv2(out)) + self.shortcut(x))


def _build_resnet(
    name: str,
    input_shape: Sequence[int],
    num_outputs: int,
    groups: int,
    widths: Sequence[int],
    blocks_per_stage: int,
    projection_shortcuts: bool,
) -> nn.Module:
    """Build a GroupNorm ResNet with one stage per width; `name` is for error messages.

    `projection_shortcuts` selects 1x1 convolutions instead of zero padding for the downsampling
    shortcuts.
    """
    channels, _, _ = parse_image_shape(input_shape, name, min_side=8)
    if groups < 1:
        raise ValueError(f"model {name}: groups must be at least 1, got {groups}")
    layers = [
        *build_channel_unsqueeze_layers(input_shape),
        _build_conv(channels, widths[0], 3),
        _build_group_norm(groups, widths[0]),
        nn.ReLU(),
    ]
    in_channels = widths[0]
    for width in widths:
        for index in range(blocks_per_stage):
            stride = 2 if index == 0 and width != widths[0] else 1
            layers.append(Block(in_channels, width, stride, groups, projection_shortcuts))
            in_channels = width
    return nn.Sequential(
        *layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(in_channels, num_outputs)
    )


def _build_conv(
    in_channels: int, out_channels: int, kernel_size: int, stride: int = 1
) -> nn.Conv2d:
    """Build a padded convolution with He-normal weights and no bias."""
    conv = nn.Conv2d(
        in_channels, out_channels, kernel_size, stride, padding=kernel_size // 2, bias=False
    )
    nn.init.kaiming_normal_(conv.weight, mode="fan_out", nonlinearity="relu")
    return conv


def _build_group_norm(groups: int, channels: int) -> nn.GroupNorm:
    """Build a GroupNorm with gcd(groups, channels) groups."""
    return nn.GroupNorm(math.gcd(groups, channels), channels)
