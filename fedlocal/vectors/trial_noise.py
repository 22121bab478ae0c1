"""Noise with which checks perturb parameters. It never enters the result of a run."""

import torch
from torch import Tensor

# Drawing is several times slower than copying, so longer noise repeats. With a prime period, the
# rows of a layer still differ.
_PERIOD = 262_139


def draw_probe_noise(like: Tensor, generator: torch.Generator, is_uniform: bool = False) -> Tensor:
    """Draw random values with which fedlocal's checks of a model perturb parameters or inputs.

    The values are standard normal, or uniform in [-1, 1), with the shape, dtype and device of
    `like`. `generator` is on the CPU. For speed, the values repeat after `_PERIOD` elements, so
    they are unfit for training or privacy.
    """
    block = torch.empty(min(like.numel(), _PERIOD), device="cpu")
    if is_uniform:
        block.uniform_(-1, 1, generator=generator)
    else:
        block.normal_(generator=generator)
    noise = like.new_empty(like.shape)
    block = block.to(like)
    for part in noise.view(-1).split(_PERIOD):
        part.copy_(block[: len(part)])
    return noise
