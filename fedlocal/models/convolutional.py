"""Small convolutional networks: LeNet-5, the FedAvg paper's CNN, one with dropout, and VGG-11."""

from collections.abc import Sequence

from torch import nn

from fedlocal.models.shapes import (
    build_channel_unsqueeze_layers,
    check_choice,
    check_sizes_positive,
    parse_image_shape,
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
            _init_keras_glorot_normal(layer)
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
            layers += [_build_he_conv(channels, out_channels), nn.ReLU()]
            channels = out_channels
        layers.append(nn.MaxPool2d(2))
    layers.append(nn.Flatten())
    for in_features in (channels * (height // 32) * (width // 32), 512):
        layers += [nn.Dropout(0.5), nn.Linear(in_features, 512), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(512, num_outputs))


def _build_he_conv(in_channels: int, out_channels: int) -> nn.Conv2d:
    """Build a size-preserving 3x3 convolution with He-normal weights and zero bias."""
    conv = nn.Conv2d(in_channels, out_channels, 3, padding=1)
    nn.init.kaiming_normal_(conv.weight, mode="fan_out", nonlinearity="relu")
    nn.init.zeros_(conv.get_parameter("bias"))
    return conv


def _init_keras_glorot_normal(layer: nn.Conv2d | nn.Linear) -> None:
    """Initialize a layer in place with Keras's Glorot-normal weights and a zero bias.

    The weights follow a truncated normal distribution with variance 2 / (fan in + fan out).
    """
    fans = layer.weight[0].numel() + layer.weight[:, 0].numel()
    std = (2 / fans) ** 0.5 / _TRUNCATED_STD
    nn.init.trunc_normal_(layer.weight, std=std, a=-2 * std, b=2 * std)
    nn.init.zeros_(layer.get_parameter("bias"))
