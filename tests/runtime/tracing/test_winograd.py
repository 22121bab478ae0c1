"""Winograd's algorithm gives the results and gradients of torch's convolutions."""

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

from fedlocal.runtime.tracing import backends, convolutions
from tests.support.runtime.convolutions import (
    DOUBLE,
    assert_equal,
    assert_run_equals_loop,
    count_calls,
    measure_errors,
    optimize,
    with_gradients,
)

pytestmark = pytest.mark.extended

LAYOUTS = [torch.contiguous_format, torch.channels_last]


def optimized(function, tensors):
    """Return the traced function, and its numbers of replaced convolutions and gradients."""
    step, nodes = optimize(function, tensors)
    return step, count_calls(
        nodes, convolutions._convolve_by_winograd, convolutions._conv_backward_by_winograd
    )


def allow_any_size(patch):
    patch.setattr(convolutions, "MIN_CHANNELS", 1)
    patch.setattr(convolutions, "MIN_TILES", 1)


def convolve(*tensors):
    return F.conv2d(*tensors, padding=1)


@settings(max_examples=40)
@given(
    tiles=st.tuples(st.integers(1, 3), st.integers(1, 3)),
    channels=st.tuples(st.integers(1, 3), st.integers(1, 3)),
    batch=st.integers(1, 5),
    block=st.integers(1, 20),
    has_bias=st.booleans(),
    wanted=st.tuples(st.booleans(), st.booleans(), st.booleans()),
    layout=st.sampled_from(LAYOUTS),
)
def test_any_geometry(tiles, channels, batch, block, has_bias, wanted, layout):
    assume(any(wanted[: 2 + has_bias]))
    torch.manual_seed(0)
    shapes = (batch, channels[1], 2 * tiles[0], 2 * tiles[1]), (*channels, 3, 3), channels[:1]
    x, *weights = (torch.randn(shape, **DOUBLE) for shape in shapes[: 2 + has_bias])
    tensors = [x.contiguous(memory_format=layout), *weights]
    function = with_gradients(convolve, wanted)
    with pytest.MonkeyPatch.context() as patch:
        allow_any_size(patch)
        patch.setattr(convolutions, "TILES_PER_BLOCK", block)
        step, replaced = optimized(function, tensors)
        assert replaced == (1, 1)
        assert_equal(step(*tensors), function(*tensors))


@pytest.mark.parametrize("mean", [0, 3])
def test_float32_has_the_precision_of_a_direct_convolution(mean):
    torch.manual_seed(0)
    tensors = [torch.randn(10, 128, 16, 16).relu() + mean, torch.randn(128, 128, 3, 3) / 50]
    function = with_gradients(convolve)
    step, replaced = optimized(function, tensors)
    assert replaced == (1, 1)
    ours, direct = (measure_errors(function, each, tensors) for each in (step, function))
    assert all(error < 3 * other for error, other in zip(ours, direct, strict=True))


def test_a_pixel_that_reads_only_zeros_is_zero(monkeypatch):
    # Any rounding error would decide whether a ReLU passes a gradient.
    allow_any_size(monkeypatch)
    torch.manual_seed(0)
    tensors = [torch.randn(4, 2, 8, 8) * (torch.rand(4, 1, 8, 8) < 0.1), torch.randn(3, 2, 3, 3)]
    step, replaced = optimized(lambda *at: (convolve(*at),), tensors)
    is_zero = convolve(*tensors) == 0
    assert replaced == (1, 0) and is_zero.any()
    assert torch.equal(step(*tensors)[0] == 0, is_zero)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_group_normalization_receives_the_layout_it_was_traced_with(monkeypatch, layout):
    allow_any_size(monkeypatch)

    @with_gradients
    def network(x, first, second):
        return F.group_norm(convolve(F.group_norm(convolve(x, first), 2), second), 2)

    x = torch.randn(2, 4, 4, 6, **DOUBLE).contiguous(memory_format=layout)
    tensors = [x, *torch.randn(2, 4, 4, 3, 3, **DOUBLE)]
    step, replaced = optimized(network, tensors)
    assert replaced == (2, 2)
    assert_equal(step(*tensors), network(*tensors))


@pytest.mark.parametrize(
    ("image", "weight", "options"),
    [
        ((8, 128, 7, 8), (128, 128, 3, 3), {"padding": 1}),
        ((8, 128, 8, 7), (128, 128, 3, 3), {"padding": 1}),
        ((8, 128, 10, 10), (128, 128, 3, 3), {}),
        ((8, 128, 16, 16), (128, 128, 3, 3), {"padding": 1, "stride": 2}),
        ((8, 128, 10, 10), (128, 128, 3, 3), {"padding": 1, "dilation": 2}),
        ((8, 256, 8, 8), (256, 128, 3, 3), {"padding": 1, "groups": 2}),
        ((8, 128, 8, 8), (128, 128, 3, 1), {"padding": 1}),
        ((8, 64, 8, 8), (128, 64, 3, 3), {"padding": 1}),
        ((3, 128, 8, 8), (128, 128, 3, 3), {"padding": 1}),
    ],
    ids=["rows", "columns", "unpadded", "strided", "dilated", "grouped", "3x1", "narrow", "few"],
)
def test_other_convolutions_are_left_to_torch(image, weight, options):
    function = with_gradients(lambda *at: F.conv2d(*at, **options))
    assert optimized(function, [torch.empty(image), torch.empty(weight)])[1] == (0, 0)


def test_a_run_equals_the_plain_runtime(monkeypatch):
    allow_any_size(monkeypatch)
    graphs = []
    replace = backends.use_winograd_convolutions
    monkeypatch.setattr(
        backends, "use_winograd_convolutions", lambda g: (replace(g), graphs.append(g))
    )

    def model():
        first = nn.Conv2d(2, 4, 3, 1, 1), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.MaxPool2d(2)
        return nn.Sequential(*first, nn.Conv2d(4, 3, 3, 1, 1), nn.Flatten(), nn.Linear(12, 3))

    assert_run_equals_loop(model)
    (step,) = graphs
    kernels = convolutions._convolve_by_winograd, convolutions._conv_backward_by_winograd
    assert count_calls([*step.graph.nodes], *kernels) == (2, 2)
