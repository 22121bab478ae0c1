"""Checks of input shapes and settings of models, with one-line errors."""

from collections.abc import Collection, Mapping, Sequence

from torch import nn


def parse_image_shape(
    input_shape: Sequence[int], model_name: str, min_side: int, suggested_setting: str = "model=cnn"
) -> tuple[int, int, int]:
    """Validate and return (channels, height, width); an example [H, W] is a grayscale image.

    Args:
        input_shape: Shape of one example.
        model_name: The model's name, for the message.
        min_side: Smallest height and width of the model's input, in pixels.
        suggested_setting: The setting that the message suggests for smaller images.

    Raises:
        ValueError: Not an image, or too small an image.
    """
    if len(input_shape) not in (2, 3):
        raise ValueError(
            f"model {model_name} needs images [C, H, W] but an example has shape"
            f" {list(input_shape)}; use model=mlp or model=logistic for flat data (digits is flat:"
            " dataset.flat=false gives images)"
        )
    channels, height, width = (1, *input_shape)[-3:]
    if min(height, width) < min_side:
        raise ValueError(
            f"model {model_name} needs images of at least {min_side}x{min_side} pixels, got "
            f"{height}x{width}; use {suggested_setting} or model=mlp"
        )
    return channels, height, width


def build_channel_unsqueeze_layers(input_shape: Sequence[int]) -> list[nn.Module]:
    """Return the layers that give an image model's input a channel axis if it lacks one.

    For the `input_shape` (H, W), one layer reshapes [B, H, W] to [B, 1, H, W]. For other shapes the
    list is empty.
    """
    return [nn.Unflatten(1, (1, input_shape[0]))] if len(input_shape) == 2 else []


def parse_sequence_length(input_shape: Sequence[int], model_name: str, min_length: int = 1) -> int:
    """Return the number of tokens in one example; raise ValueError unless the shape fits."""
    if len(input_shape) != 1:
        raise ValueError(
            f"model {model_name} needs sequences of token indices [length] but an example has shape"
            f" {list(input_shape)}; dataset=text and dataset=text_csv have them"
        )
    if input_shape[0] < min_length:
        raise ValueError(
            f"model {model_name} needs at least {min_length} tokens per example, got"
            f" {input_shape[0]}"
        )
    return input_shape[0]


def check_choice(model_name: str, setting: str, value: str, allowed: Collection[str]) -> None:
    """Raise ValueError unless the value of a setting is one of the allowed names."""
    if value not in allowed:
        *first, last = allowed
        names = f"{', '.join(first)} or {last}"
        raise ValueError(f"model {model_name}: {setting} must be {names}, got {value!r}")


def check_sizes_positive(model_name: str, sizes: Mapping[str, int]) -> None:
    """Raise ValueError unless every size is at least 1; keys are the names of the settings."""
    for name, size in sizes.items():
        if size < 1:
            raise ValueError(f"model {model_name}: {name} must be at least 1, got {size}")
