"""Convolutional networks: small ones for images, ResNets with GroupNorm, and one for sentences.

The first layer of these ResNets keeps the image size. That of torchvision's ResNet-18
(`model=resnet18`) shrinks a 32x32 image to 8x8 before the first block.

    He, Zhang, Ren, Sun. Deep Residual Learning for Image Recognition. 2016.
    https://arxiv.org/abs/1512.03385
    Two groups per layer as in Reddi et al. Adaptive Federated Optimization. 2021.
    https://arxiv.org/abs/2003.00295
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.models.shapes import (
    build_channel_unsqueeze_layers,
    check_choice,
    check_sizes_positive,
    parse_image_shape,
    parse_sequence_length,
)

_ACTIVATIONS: dict[str, type[nn.Module]] = {"relu": nn.ReLU, "tanh": nn.Tanh}
# Channels of the convolutions of VGG-11; each stage ends with max pooling.
_VGG11_STAGES = ((64,), (128,), (256, 256), (512, 512), (512, 512))
# Standard deviation of a standard normal distribution that is truncated at -2 and 2.
_TRUNCATED_STD = 0.8796256610342398


def lenet5(
    input_shape: Sequence[int],
    num_outputs: int,
    activation: str = "relu",
    projection: int | None = None,
    padding: bool = True,
) -> nn.Module:
    """Return LeNet-5 for 28x28 (padded to 32x32) or 32x32 images; 61,706 parameters on MNIST.

    Source: LeCun, Bottou, Bengio, Haffner. 1998. https://doi.org/10.1109/5.726791. Used by
    VRL-SGD, 2019. https://arxiv.org/abs/1912.12844. Differences from 1998: max pooling without
    weights, full connections between feature maps, and a linear last layer.

    Args:
        input_shape: (C, 28, 28) or (C, 32, 32); grayscale also without C.
        num_outputs: Number of classes.
        activation: "relu" or "tanh".
        projection: Output width of MOON's projection head, two dense layers before the last layer;
            None for no head. The head's output is the features of `loss=moon`. Li, He, Song. 2021.
            https://arxiv.org/abs/2103.16257
        padding: Whether 28x28 images are padded to 32x32; False gives NIID-Bench's network.

    Raises:
        ValueError: Another input shape or activation, or a projection below 1.
    """
    channels, height, width = parse_image_shape(input_shape, "lenet5", min_side=28)
    if (height, width) not in ((28, 28), (32, 32)):
        raise ValueError(
            f"model lenet5 needs 28x28 or 32x32 images, got {height}x{width}; use model=cnn"
        )
    check_choice("lenet5", "activation", activation, _ACTIVATIONS)
    check_sizes_positive("lenet5", {} if projection is None else {"projection": projection})
    act = _ACTIVATIONS[activation]
    side = 32 if padding else height
    return nn.Sequential(
        *build_channel_unsqueeze_layers(input_shape),
        nn.Conv2d(channels, 6, 5, padding=(side - height) // 2),
        act(),
        nn.MaxPool2d(2),
        nn.Conv2d(6, 16, 5),
        act(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(16 * (side // 4 - 3) ** 2, 120),
        act(),
        nn.Linear(120, 84),
        act(),
        *([nn.Linear(84, 84), act(), nn.Linear(84, projection)] if projection else []),
        nn.Linear(projection or 84, num_outputs),
    )


def cnn(input_shape: Sequence[int], num_outputs: int, padding: bool = True) -> nn.Module:
    """Return the CNN of the FedAvg paper; 1,663,370 parameters on MNIST.

    Two 5x5 convolutions (32 and 64 channels, each with ReLU and 2x2 max pooling) and a dense
    layer of 512.
    Source: McMahan et al. 2017. https://arxiv.org/abs/1602.05629

    Args:
        input_shape: (C, H, W) or (H, W), at least 4x4 pixels, or 16x16 without padding.
        num_outputs: Number of classes.
        padding: Whether the convolutions keep the image size. False gives PFLlib's CNN, with
            582,026 parameters on MNIST.

    Raises:
        ValueError: Not an image, or too small an image.
    """
    min_side = 4 if padding else 16
    alternative = "model=logistic" if padding else "model.padding=true"
    channels, height, width = parse_image_shape(input_shape, "cnn", min_side, alternative)
    pad = 2 if padding else 0
    shrinkage = 0 if padding else 3
    return nn.Sequential(
        *build_channel_unsqueeze_layers(input_shape),
        nn.Conv2d(channels, 32, 5, padding=pad),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=pad),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * (height // 4 - shrinkage) * (width // 4 - shrinkage), 512),
        nn.ReLU(),
        nn.Linear(512, num_outputs),
    )


def dropout_cnn(
    input_shape: Sequence[int], num_outputs: int, variant: str = "bucketing"
) -> nn.Module:
    """Return a CNN with dropout; 1,199,882 parameters on MNIST.

    Two 3x3 convolutions (32 and 64 channels), 2x2 max pooling, and a dense layer of 128. Dropout
    has the rate 0.25 after the pooling, and 0.5 after the dense layer. The variants follow their
    authors' code:

    - "bucketing": no ReLU after the second convolution, dropout of whole channels, and PyTorch's
      initialization. Karimireddy, He, Jaggi. 2022. https://arxiv.org/abs/2006.09365
    - "pfl": ReLU after both convolutions, dropout of single values, Glorot-uniform weights and
      PyTorch's biases. This is `simple_cnn` of https://github.com/apple/pfl-research
    - "reddi": the layers of "pfl", with Keras's truncated Glorot-normal weights and zero biases.
      Reddi et al. 2021. https://arxiv.org/abs/2003.00295

    Args:
        input_shape: (C, H, W) or (H, W), at least 6x6 pixels.
        num_outputs: Number of classes.
        variant: "bucketing", "pfl" or "reddi".

    Raises:
        ValueError: Not an image, too small an image, or another variant.
    """
    channels, height, width = parse_image_shape(input_shape, "dropout_cnn", min_side=6)
    check_choice("dropout_cnn", "variant", variant, ("bucketing", "pfl", "reddi"))
    is_bucketing = variant == "bucketing"
    model = nn.Sequential(
        *build_channel_unsqueeze_layers(input_shape),
        nn.Conv2d(channels, 32, 3),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3),
        *([] if is_bucketing else [nn.ReLU()]),
        nn.MaxPool2d(2),
        nn.Dropout2d(0.25) if is_bucketing else nn.Dropout(0.25),
        nn.Flatten(),
        nn.Linear(64 * ((height - 4) // 2) * ((width - 4) // 2), 128),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(128, num_outputs),
    )
    for layer in model:
        if isinstance(layer, nn.Conv2d | nn.Linear) and variant == "pfl":
            nn.init.xavier_uniform_(layer.weight)
        elif isinstance(layer, nn.Conv2d | nn.Linear) and variant == "reddi":
            # A truncated normal distribution with variance 2 / (fan in + fan out).
            fans = layer.weight[0].numel() + layer.weight[:, 0].numel()
            std = (2 / fans) ** 0.5 / _TRUNCATED_STD
            nn.init.trunc_normal_(layer.weight, std=std, a=-2 * std, b=2 * std)
            nn.init.zeros_(layer.get_parameter("bias"))
    return model


def vgg11_cifar(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Return VGG-11 for small images, without normalization; 9,750,922 parameters on CIFAR-10.

    Eight 3x3 convolutions with He-normal weights, and two dense layers of 512 whose inputs have
    dropout at the rate 0.5. Simonyan, Zisserman. 2015. https://arxiv.org/abs/1409.1556, as in
    Flower's baseline of FedNova.

    Args:
        input_shape: (C, H, W) or (H, W), at least 32x32 pixels.
        num_outputs: Number of classes.

    Raises:
        ValueError: Not an image, or too small an image.
    """
    channels, height, width = parse_image_shape(input_shape, "vgg11_cifar", min_side=32)
    layers = build_channel_unsqueeze_layers(input_shape)
    for stage in _VGG11_STAGES:
        for out_channels in stage:
            conv = nn.Conv2d(channels, out_channels, 3, padding=1)
            nn.init.kaiming_normal_(conv.weight, mode="fan_out", nonlinearity="relu")
            nn.init.zeros_(conv.get_parameter("bias"))
            layers += [conv, nn.ReLU()]
            channels = out_channels
        layers.append(nn.MaxPool2d(2))
    layers.append(nn.Flatten())
    for in_features in (channels * (height // 32) * (width // 32), 512):
        layers += [nn.Dropout(0.5), nn.Linear(in_features, 512), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(512, num_outputs))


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
    check_sizes_positive(name, {"groups": groups})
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


def text_cnn(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    embedding: int = 50,
    filters: int = 100,
    widths: Sequence[int] = (3, 4, 5),
    word_vectors: str | None = None,
) -> nn.Module:
    """Return TextCNN: embeddings, filters of several widths, ReLU, max over time, a linear map.

    Source: Kim. Convolutional Neural Networks for Sentence Classification. 2014.
    https://arxiv.org/abs/1408.5882; used by VRL-SGD, 2019. https://arxiv.org/abs/1912.12844 (word
    vectors of 50, 100 filters per width). Differences from both: no dropout; and no norm
    constraint (Kim).

    Args:
        input_shape: (length,).
        num_outputs: Number of classes.
        num_tokens: Size of the vocabulary; token 0 is padding, whose vector is 0, and 1 is the
            unknown word.
        embedding: Width of a word vector.
        filters: Number of filters per width.
        widths: Filter widths, in words.
        word_vectors: File of initial vectors of tokens 2, 3, ..., which must be the dataset's
            `word_vectors` as well. They are trained like the rest.

    Raises:
        FileNotFoundError: No file at `word_vectors`.
        ValueError: Not a sequence of tokens, a sequence shorter than a filter, a size below 1, or
            word vectors of a different number or width.
    """
    if not widths:
        raise ValueError("model text_cnn: widths must name at least one filter width, got []")
    check_sizes_positive(
        "text_cnn", {"widths": min(widths), "embedding": embedding, "filters": filters}
    )
    parse_sequence_length(input_shape, "text_cnn", min_length=max(widths))
    model = TextCNN(num_outputs, num_tokens, embedding, filters, widths)
    if word_vectors is not None:
        # The first two rows are for padding and unknown words.
        _, vectors = read_word_vectors(word_vectors, limit=num_tokens - 2)
        if vectors.shape != (num_tokens - 2, embedding):
            raise ValueError(
                f"model text_cnn: {word_vectors} has vectors {list(vectors.shape)} but"
                f" {[num_tokens - 2, embedding]} are needed; give dataset.word_vectors the same"
                " file and set model.embedding to the vectors' width"
            )
        with torch.no_grad():
            model.words.weight[2:] = torch.from_numpy(vectors)
    return model


class TextCNN(nn.Module):
    """Kim's convolutional text classifier; the padding token 0 is always embedded as zeros."""

    def __init__(
        self,
        num_outputs: int,
        num_tokens: int,
        embedding: int,
        filters: int,
        widths: Sequence[int],
    ) -> None:
        super().__init__()
        self.words = nn.Embedding(num_tokens, embedding)
        # Kim's range: the variance is then about that of trained vectors.
        nn.init.uniform_(self.words.weight, -0.25, 0.25)
        self.filters = nn.ModuleList(nn.Conv1d(embedding, filters, width) for width in widths)
        self.classes = nn.Linear(filters * len(widths), num_outputs)

    def forward(self, x: Tensor) -> Tensor:
        """Map indices [batch, length] -> [batch, num_outputs]."""
        vectors = self.words(x) * (x != 0).unsqueeze(-1)
        channels = vectors.transpose(1, 2)
        pooled = [F.relu(conv(channels)).amax(-1) for conv in self.filters]
        return self.classes(torch.cat(pooled, dim=-1))
