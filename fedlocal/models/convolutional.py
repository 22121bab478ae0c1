"""Small convolutional networks: LeNet-5, the CNN of the FedAvg paper, and one with dropout."""

from collections.abc import Sequence

from torch import nn

from fedlocal.models.shapes import image_shape, with_channel

_ACTIVATIONS: dict[str, type[nn.Module]] = {"relu": nn.ReLU, "tanh": nn.Tanh}


def lenet5(input_shape: Sequence[int], num_outputs: int, activation: str = "relu") -> nn.Module:
    """Return LeNet-5 for 28x28 (padded to 32x32) or 32x32 images; 61,706 parameters on MNIST.

    Source: LeCun, Bottou, Bengio, Haffner. 1998. https://doi.org/10.1109/5.726791. Used by
    VRL-SGD, 2019. https://arxiv.org/abs/1912.12844. Differences from 1998: max pooling without
    weights, full connections between feature maps, and a linear last layer.

    Args:
        input_shape: (C, 28, 28) or (C, 32, 32); grayscale also without C.
        num_outputs: Number of classes.
        activation: "relu" or "tanh".

    Raises:
        ValueError: Another input shape or activation.
    """
    channels, height, width = image_shape(input_shape, "lenet5", at_least=28)
    if (height, width) not in ((28, 28), (32, 32)):
        raise ValueError(
            f"model lenet5 needs 28x28 or 32x32 images, got {height}x{width}; use model=cnn"
        )
    if activation not in _ACTIVATIONS:
        raise ValueError(f"model lenet5: activation must be relu or tanh, got {activation!r}")
    act = _ACTIVATIONS[activation]
    return nn.Sequential(
        *with_channel(input_shape),
        nn.Conv2d(channels, 6, 5, padding=(32 - height) // 2),
        act(),
        nn.MaxPool2d(2),
        nn.Conv2d(6, 16, 5),
        act(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(16 * 5 * 5, 120),
        act(),
        nn.Linear(120, 84),
        act(),
        nn.Linear(84, num_outputs),
    )


def cnn(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Return the CNN of the FedAvg paper; 1,663,370 parameters on MNIST.

    Two 5x5 convolutions (32 and 64 channels, each with ReLU and 2x2 max pooling) and a dense
    layer of 512.
    Source: McMahan et al. 2017. https://arxiv.org/abs/1602.05629

    Args:
        input_shape: (C, H, W) or (H, W), at least 4x4 pixels.
        num_outputs: Number of classes.

    Raises:
        ValueError: Not an image, or too small an image.
    """
    channels, height, width = image_shape(input_shape, "cnn", at_least=4)
    return nn.Sequential(
        *with_channel(input_shape),
        nn.Conv2d(channels, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * (height // 4) * (width // 4), 512),
        nn.ReLU(),
        nn.Linear(512, num_outputs),
    )


def dropout_cnn(input_shape: Sequence[int], num_outputs: int) -> nn.Module:
    """Return the CNN of the paper on bucketing; 1,199,882 parameters on MNIST.

    Two 3x3 convolutions (32 and 64 channels), 2x2 max pooling, and a dense layer of 128. In a local
    step a quarter of the channels and half of the dense layer's outputs are dropped.
    Source: Karimireddy, He, Jaggi. 2022. https://arxiv.org/abs/2006.09365, in its authors' code.

    Args:
        input_shape: (C, H, W) or (H, W), at least 6x6 pixels.
        num_outputs: Number of classes.

    Raises:
        ValueError: Not an image, or too small an image.
    """
    channels, height, width = image_shape(input_shape, "dropout_cnn", at_least=6)
    return nn.Sequential(
        *with_channel(input_shape),
        nn.Conv2d(channels, 32, 3),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3),
        nn.MaxPool2d(2),
        nn.Dropout2d(0.25),
        nn.Flatten(),
        nn.Linear(64 * ((height - 4) // 2) * ((width - 4) // 2), 128),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(128, num_outputs),
    )
