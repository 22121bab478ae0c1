"""A seeded generator of small convolutional networks and of the runs that train them."""

from copy import deepcopy
from functools import partial
from random import Random

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations

from tests.differential.comparison import METHOD
from tests.differential.plain_loop import Case


class Apply(nn.ModuleList):
    """Calls `function(x, *layers)`."""

    def __init__(self, function, *layers):
        super().__init__(layers)
        self.function = function

    def forward(self, x):
        return self.function(x, *self)


def draw_options(rng, **choices):
    return {name: rng.choice(values) for name, values in choices.items()}


def draw_convolution(rng, width):
    options = draw_options(
        rng,
        kernel_size=[1, 2, 3, 3, (3, 1)],
        stride=[1, 1, 2, (1, 2)],
        padding=[0, 1, 1],
        dilation=[1, 1, 1, 2],
        groups=[1, 1, 2, width],
        bias=[True, False],
    )
    outputs = rng.choice([width, 2, 4, 6, 16, 18])
    if rng.random() < 0.2:
        return nn.ConvTranspose2d(width, outputs, **options)
    mode = rng.choice(["zeros", "zeros", "zeros", "reflect", "circular"])
    return nn.Conv2d(width, outputs, padding_mode=mode, **options)


def draw_pooling(rng, width):
    window = draw_options(
        rng, kernel_size=[2, 3], stride=[1, 2], padding=[0, 1], ceil_mode=[False, True]
    )
    size = rng.choice([2, 3, (4, 1)])
    return rng.choice(
        [
            nn.MaxPool2d(**window),
            nn.Sequential(nn.ReLU(), nn.MaxPool2d(**window)),
            nn.AvgPool2d(**window),
            nn.AdaptiveAvgPool2d(size),
            nn.AdaptiveMaxPool2d(size),
            nn.MaxPool3d((2, 1, 1)),
            nn.AvgPool3d((2, 1, 2)),
        ]
    )


def draw_normalization(rng, width):
    options = draw_options(rng, affine=[True, False], track_running_stats=[True, True, False])
    return rng.choice(
        [
            nn.BatchNorm2d(width, 0.01, rng.choice([0.1, 0.5, None]), **options),
            nn.BatchNorm2d(width, 0.01),
            nn.InstanceNorm2d(width, 0.01, **options),
            nn.GroupNorm(rng.choice([1, width]), width, 0.01),
            Apply(apply_to_pixels, rng.choice([nn.LayerNorm, nn.RMSNorm])(width, 0.01)),
        ]
    )


def draw_activation(rng, width):
    in_place = rng.choice([nn.ReLU, nn.SiLU, nn.ELU, nn.Hardswish, nn.LeakyReLU])(inplace=True)
    return rng.choice([in_place, in_place, nn.GELU(), nn.PReLU(width), nn.GLU(1), nn.Softmax(1)])


def apply_to_pixels(x, layer):
    pixels = x.movedim(1, 3)
    output = layer(pixels.flatten(1, 2))
    output = output[0] if isinstance(output, tuple) else output
    return output.reshape(pixels.shape).movedim(3, 1)


def draw_sequence_layer(rng, width):
    if rng.random() < 0.4:
        layer = nn.TransformerEncoderLayer(width, 1, 6, 0.0, layer_norm_eps=0.01, batch_first=True)
    else:
        layer = rng.choice([nn.LSTM, nn.LSTM, nn.GRU, nn.RNN])(width, width, batch_first=True)
    return nn.Sequential(nn.AdaptiveAvgPool2d((1, 3)), Apply(apply_to_pixels, layer))


def draw_other_dimensions(rng, width):
    options = draw_options(rng, kernel_size=[1, 3], stride=[1, 2], padding=[0, 1], groups=[1, 2])
    if rng.random() < 0.5:
        return Apply(lambda x, f: f(x.flatten(2))[..., None], nn.Conv1d(width, 4, **options))
    return Apply(lambda x, f: f(x[:, :, None]).sum(2), nn.Conv3d(width, 4, **options))


def draw_special_weights(rng, width):
    change = rng.choice(
        [
            parametrizations.weight_norm,
            parametrizations.spectral_norm,
            lambda layer: layer.requires_grad_(False),
        ]
    )
    return change(nn.Conv2d(width, width, 3, padding=1))


def draw_branch(rng, width):
    branch = nn.Sequential(nn.Conv2d(width, width, rng.choice([1, 3]), padding="same"))
    if rng.random() < 0.2:
        nn.init.zeros_(branch[0].weight)
    if rng.random() < 0.6:
        branch.append(draw_normalization(rng, width))
    return Apply(rng.choice(CONNECTIONS), branch)


def draw_operation(rng, width):
    return Apply(rng.choice(OPERATIONS))


def negate_first_row(x):
    x = x.clone()
    x[:, :, 0].neg_()
    return x


CONNECTIONS = [
    lambda x, f: f(x).add_(x),
    lambda x, f: torch.cat([f(x), x], 1),
    lambda x, f: f(f(x).sin()),
    lambda x, f: f(x) * f(x).sigmoid(),
    lambda x, f: x + f(x).detach(),
    lambda x, f: x * f(x).mean((2, 3), keepdim=True).sigmoid(),
]
OPERATIONS = [
    negate_first_row,
    lambda x: x.mT,
    lambda x: x[:, :, ::2, 1:],
    lambda x: x.flip(1) + x.roll(1, 3),
    lambda x: x - x.mean(3).unsqueeze_(3) / 2,
    lambda x: (x + 1).transpose_(2, 3),
    lambda x: (2 * x).flatten(1).tanh_().view_as(x),
    lambda x: x + (x.mean((0, 1, 3)) @ x)[:, :, None],
    lambda x: x.cumsum(2) / 2,
    lambda x: torch.where(x > 0.1, x, x.sin()),
    lambda x: torch.einsum("bchw,bcvw->bchv", x, x.cos()) / 4,
    lambda x: torch.fft.rfft2(x, norm="ortho").real,
    lambda x: F.scaled_dot_product_attention(x, x, x),
    lambda x: F.interpolate(x, (5, 4), mode="bilinear"),
    lambda x: F.pixel_shuffle(x, 2),
    lambda x: F.pad(x, (1, 0, 0, 1), "replicate"),
]
# Each kind of block, with its relative frequency.
BLOCKS = {
    draw_convolution: 5,
    draw_pooling: 3,
    draw_normalization: 2,
    draw_activation: 2,
    draw_branch: 3,
    draw_operation: 4,
    draw_sequence_layer: 1,
    draw_other_dimensions: 1,
    draw_special_weights: 1,
}


def draw_small_body(rng, shape):
    body = nn.Sequential(nn.Conv2d(shape[0], rng.choice([2, 4, 8, 16]), 3, padding=1))
    length = rng.randint(3, 5)
    while len(body) < length:
        (draw,) = rng.choices([*BLOCKS], [*BLOCKS.values()])
        width = try_network(body, shape).shape[1]
        try:
            block = draw(rng, width)
            if 8 <= try_network(nn.Sequential(body, block), shape)[0].numel() <= 1200:
                body.append(block)
        except RuntimeError, ValueError:
            # Plain PyTorch cannot train this block here.
            continue
    return body


def draw_wide_body(rng, shape, turn):
    """Return layers that are large enough for one of the optimizations of traced steps on a CPU."""
    stem = nn.Sequential(nn.Conv2d(shape[0], 128, 1), nn.Tanh())
    bias, kind = rng.random() < 0.5, ("many pixels", "few pixels", "many parameters")[turn % 3]
    if kind == "many pixels":
        return stem.extend(
            [nn.Conv2d(128, 128, 3, padding=1, bias=bias), nn.SiLU(), nn.AvgPool2d(4)]
        )
    stem.append(nn.AdaptiveAvgPool2d(2))
    if kind == "few pixels":
        return stem.extend([nn.Conv2d(128, 256, 3, rng.choice([1, 2]), 1, bias=bias), nn.Tanh()])
    return stem.extend([nn.Flatten(), nn.Linear(512, rng.randint(2048, 2100), bias), nn.Tanh()])


def try_network(network, shape):
    """Return the output of a copy of the network, after a backward pass."""
    output = deepcopy(network)(torch.randn(2, *shape))
    output.sum().backward()
    return output


def generate_run(seed):
    """Return a case, a mode and whether the run resumes. Every tenth network is wide."""
    rng, is_wide = Random(seed), seed % 10 == 0
    shape = (3, 8, 8) if is_wide else (rng.choice([1, 3]), rng.randint(4, 8), rng.randint(4, 8))
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        model = draw_wide_body(rng, shape, seed) if is_wide else draw_small_body(rng, shape)
        features = try_network(model, shape).detach().flatten(1)
        model.extend([nn.Flatten(), nn.Linear(features.shape[1], 3)])
    # Large features would make the last layer diverge.
    lr = 2.0 ** -(32 + features.square().sum(1).mean()).log2().round().item()
    modes = 5 * ["traced", "traced_alone"] + ["loop", "batched", "method", "kept"]
    mode = "traced_alone" if is_wide else rng.choice(modes)
    options = draw_options(
        rng,
        dtype=[torch.float32, torch.float32, torch.float64],
        sizes=[(4, 4), (4, 4), (5, 5, 5), (6, 4)],
        sgd=[{}]
        if mode in METHOD
        else [{}, {"momentum": 0.9}, {"momentum": 0.5, "nesterov": True}],
    )
    case = Case(partial(deepcopy, model), shape=shape, rounds=2, lr=lr, seed=seed, **options)
    return case, mode, rng.random() < 0.2
