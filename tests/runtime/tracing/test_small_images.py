"""Convolutions as matrix products give the results and gradients of torch's convolutions."""

import pytest
import torch
import torchvision
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.func import functional_call
from torch.nn import functional as F

from fedlocal.runtime.tracing import backends, convolutions
from tests.support.runtime.convolutions import (
    DOUBLE,
    assert_equal,
    assert_run_equals_loop,
    count_calls,
    optimize,
    with_gradients,
)


def optimized(function, tensors):
    """Return the traced function, and its numbers of replaced convolutions and gradients."""
    step, nodes = optimize(function, tensors)
    return step, count_calls(
        nodes, convolutions._convolve_by_matmul, convolutions._conv_backward_by_matmul
    )


def pairs(least, most):
    return st.tuples(st.integers(least, most), st.integers(least, most))


@pytest.mark.extended
@settings(max_examples=60)
@given(
    image=pairs(1, 5),
    kernel=pairs(1, 4),
    stride=pairs(1, 3),
    padding=pairs(0, 3),
    channels=pairs(1, 3),
    batch=st.integers(1, 3),
    has_bias=st.booleans(),
    wanted=st.tuples(st.booleans(), st.booleans(), st.booleans()),
    layout=st.sampled_from([torch.contiguous_format, torch.channels_last]),
)
def test_any_geometry(image, kernel, stride, padding, channels, batch, has_bias, wanted, layout):
    assume(all(n + 2 * p >= k for n, p, k in zip(image, padding, kernel, strict=True)))
    assume(any(wanted[: 2 + has_bias]))
    torch.manual_seed(0)
    x = torch.randn(batch, channels[1], *image, **DOUBLE).contiguous(memory_format=layout)
    tensors = [x, torch.randn(*channels, *kernel, **DOUBLE), torch.randn(channels[0], **DOUBLE)]
    tensors = tensors[: 2 + has_bias]
    function = with_gradients(lambda *at: F.conv2d(*at, stride=stride, padding=padding), wanted)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(convolutions, "MAX_OUTPUT_PIXELS", 1000)
        patch.setattr(convolutions, "WEIGHTS_PER_PIXEL", 0)
        step, replaced = optimized(function, tensors)
    assert replaced == (1, 1)
    assert_equal(step(*tensors), function(*tensors))


@pytest.mark.parametrize("kernel", [(1, 1), (3, 3), (1, 3), (5, 3)])
@pytest.mark.parametrize("stride", [1, 2])
def test_an_image_of_one_pixel_meets_only_the_center_of_the_kernel(monkeypatch, kernel, stride):
    monkeypatch.setattr(convolutions, "WEIGHTS_PER_PIXEL", 0)
    padding = [side // 2 for side in kernel]
    tensors = [torch.randn(shape, **DOUBLE) for shape in [(4, 3, 1, 1), (2, 3, *kernel), (2,)]]
    function = with_gradients(lambda *at: F.conv2d(*at, stride=stride, padding=padding))
    step, replaced = optimized(function, tensors)
    assert replaced == (1, 1)
    assert_equal(step(*tensors), function(*tensors))


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_group_normalization_receives_the_layout_it_was_traced_with(monkeypatch, layout):
    monkeypatch.setattr(convolutions, "WEIGHTS_PER_PIXEL", 0)

    def network(x, first, second):
        hidden = F.group_norm(F.conv2d(x, first, padding=1), 2)
        return F.group_norm(F.conv2d(hidden, second, padding=1), 2)

    x = torch.randn(2, 4, 3, 2, **DOUBLE).contiguous(memory_format=layout)
    tensors = [x, *torch.randn(2, 4, 4, 3, 3, **DOUBLE)]
    step, replaced = optimized(with_gradients(network), tensors)
    assert replaced == (2, 2)
    assert_equal(step(*tensors), with_gradients(network)(*tensors))


@pytest.mark.parametrize(
    ("convolve", "image", "weight"),
    [
        (lambda x, w: F.conv2d(x, w, dilation=2), (4, 3, 3), (4, 4, 2, 2)),
        (lambda x, w: F.conv2d(x, w, groups=2), (4, 3, 3), (4, 2, 2, 2)),
        (F.conv_transpose2d, (4, 2, 2), (4, 4, 2, 2)),
        (F.conv1d, (4, 3), (4, 4, 2)),
        (F.conv3d, (4, 2, 2, 2), (4, 4, 2, 2, 2)),
        (F.conv2d, (4, 5, 5), (4, 4, 1, 1)),
    ],
    ids=["dilated", "grouped", "transposed", "1d", "3d", "25 pixels"],
)
def test_other_convolutions_are_left_to_torch(monkeypatch, convolve, image, weight):
    monkeypatch.setattr(convolutions, "WEIGHTS_PER_PIXEL", 0)
    tensors = [torch.randn(2, *image, **DOUBLE), torch.randn(weight, **DOUBLE)]
    step, replaced = optimized(with_gradients(convolve), tensors)
    assert replaced == (0, 0)
    assert_equal(step(*tensors), with_gradients(convolve)(*tensors))


@pytest.mark.extended
def test_convolutions_on_other_devices_are_left_to_torch():
    tensors = [torch.empty(shape, device="meta") for shape in [(2, 512, 1, 1), (512, 512, 1, 1)]]
    assert optimized(F.conv2d, tensors)[1] == (0, 0)
    assert optimized(F.conv2d, [torch.empty(t.shape) for t in tensors])[1] == (1, 0)


@pytest.mark.extended
def test_gradients_of_resnet18_with_batch_normalization_equal_those_of_torch():
    torch.manual_seed(0)
    model = torchvision.models.resnet18(num_classes=10).double()
    x, y = torch.randn(8, 3, 32, 32, **DOUBLE), torch.randint(10, (8,))
    names, weights = zip(*[(n, w.detach()) for n, w in model.named_parameters()], strict=True)

    def loss(*weights):
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        named = dict(zip(names, weights, strict=True)) | buffers
        return F.cross_entropy(functional_call(model, named, (x,)), y)

    step, replaced = optimized(with_gradients(loss), weights)
    # All convolutions of the last two stages, except for the shortcut of the first of them.
    assert replaced == (9, 9)
    assert_equal(step(*weights), with_gradients(loss)(*weights))


@pytest.mark.extended
def test_a_run_with_products_equals_the_plain_runtime(monkeypatch):
    monkeypatch.setattr(convolutions, "WEIGHTS_PER_PIXEL", 0)
    graphs = []
    replace = backends.use_matmul_convolutions
    monkeypatch.setattr(
        backends, "use_matmul_convolutions", lambda g: (replace(g), graphs.append(g))
    )

    def model():
        first = nn.Conv2d(2, 4, 3, 2, 1), nn.BatchNorm2d(4), nn.ReLU(inplace=True)
        return nn.Sequential(*first, nn.Conv2d(4, 3, 2), nn.Flatten())

    assert_run_equals_loop(model)
    assert [graph.code.count("_by_matmul(") for graph in graphs] == [4]
