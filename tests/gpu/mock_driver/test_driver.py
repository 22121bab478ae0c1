"""The mock driver computes correctly, and has the properties of CUDA that other tests rely on."""

import os
import time
from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal.vectors.transfers import copy_to_device
from tests.support.host_cuda import build
from tests.support.host_cuda.rounding import perturb_sums
from tests.support.host_cuda.tensors import list_tensors

pytestmark = pytest.mark.extended


class Attention(nn.Module):
    def forward(self, x):
        return F.scaled_dot_product_attention(x, x.cos(), x.sin(), is_causal=True)


# Each layer has its input's shape and dtype, and a part of the name of its backward function.
LAYERS = {
    "lstm": (partial(nn.LSTM, 4, 3, 2, bidirectional=True), (5, 2, 4), torch.float64, "CudnnRnn"),
    "gru": (partial(nn.GRU, 4, 3, bias=False), (5, 2, 4), torch.float64, "CudnnRnn"),
    "batch_norm": (partial(nn.BatchNorm2d, 3), (2, 3, 4, 4), torch.float64, "CudnnBatchNorm"),
    "rms_norm": (partial(nn.RMSNorm, 4), (3, 4), torch.float64, "FusedRmsNorm"),
    "efficient": (Attention, (1, 2, 8, 8), torch.float32, "EfficientAttention"),
    "flash": (Attention, (1, 2, 160, 8), torch.float16, "FlashAttention"),
}


def differentiate_layer(layer, x):
    output = list_tensors(layer(x.requires_grad_()))[0]
    gradients = torch.autograd.grad(output.sin().sum(), [x, *layer.parameters()])
    return torch.cat([t.flatten() for t in (output, *gradients)]).detach().cpu(), output.grad_fn


def compare_layer(create_layer, shape, dtype):
    layer = create_layer().to(dtype)
    x = torch.randn(shape, dtype=dtype)
    found, backward = differentiate_layer(deepcopy(layer).cuda(), x.cuda())
    expected, _ = differentiate_layer(layer.double(), x.double())
    return float((found - expected).norm() / expected.norm()), backward.name()


@pytest.mark.parametrize("name", LAYERS)
def test_a_fused_layer_equals_the_cpu(on_driver, name):
    create_layer, shape, dtype, kernel = LAYERS[name]
    error, backward = on_driver(compare_layer, create_layer, shape, dtype)
    assert kernel in backward
    assert error < 10 * torch.finfo(dtype).eps


def double_by_graph(replays):
    x = torch.ones(1, device="cuda")
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        x.copy_(2 * x)
    for _ in range(replays):
        graph.replay()
    return x.item()


def test_only_a_replay_changes_values(on_driver):
    assert on_driver(double_by_graph, 0) == 1
    assert on_driver(double_by_graph, 3) == 8


def read_during_capture(x):
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        x.sum().item()


def add_cpu_tensor(x):
    return x + x.cpu()


def multiply_mixed_dtypes(x):
    return x.bfloat16() @ x


def launch_unknown_kernel(x):
    torch.cuda._sleep(1)


def catch_error(function):
    with pytest.raises(RuntimeError) as error:
        function(torch.ones(2, 2, device="cuda"))
    return str(error.value)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (read_during_capture, "not permitted in a capture"),
        (add_cpu_tensor, "same device"),
        (multiply_mixed_dtypes, "same dtype"),
        (launch_unknown_kernel, "lacks this kernel"),
    ],
)
def test_an_invalid_operation_is_refused(on_driver, function, message):
    assert message in on_driver(catch_error, function)


def select_top_three(values):
    return torch.tensor(values, device="cuda").topk(3, sorted=False).values.tolist()


def test_unsorted_top_k_has_the_order_of_cuda(on_driver):
    assert on_driver(select_top_three, [2, 3, 1, 4]) == [3, 4, 2]


def convolve_with_one(value, allow_tf32):
    one = torch.ones(1, 1, 1, device="cuda")
    with torch.backends.cudnn.flags(enabled=True, allow_tf32=allow_tf32):
        return F.conv1d(value * one, one).item()


def test_convolutions_round_to_tf32_if_allowed(on_driver):
    value = 1 + 2**-12
    assert on_driver(convolve_with_one, value, True) == 1
    assert on_driver(convolve_with_one, value, False) == value


def add_ones(relative_error):
    ones = torch.ones(8, device="cuda")
    with perturb_sums(relative_error):
        return ones.index_add(0, ones.long(), ones)[1].item()


def test_sums_vary_on_request(on_driver):
    assert 0 < abs(on_driver(add_ones, 1e-4) - 9) < 2e-3
    assert on_driver(add_ones, 0) == 9


@pytest.mark.slow
def test_the_worker_reports_failures_and_restarts(on_driver):
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        on_driver(divmod, 1, 0)
    with pytest.raises(RuntimeError, match="exited with code 3"):
        on_driver(os._exit, 3)
    assert on_driver(torch.cuda.get_device_name) == "Host GPU"


@pytest.mark.usefixtures("on_driver")
@pytest.mark.parametrize(
    ("target", "value", "reason"),
    [
        ("sys.platform", "darwin", "Linux"),
        (f"{build.__name__}.GPU_FILES", [__file__], "a machine without a real GPU"),
        ("torch.__version__", "2.11.0", f"torch {build.TORCH_VERSION}"),
        ("torch.version.cuda", None, "a build of torch for CUDA"),
        ("torch.version.cuda", "12.6", "a build of torch for CUDA"),
        (f"{build.__name__}.HEADERS", {build.SITE_PACKAGES: "missing.h"}, "the CUDA headers"),
        ("shutil.which", lambda name: None, "the C compiler"),
    ],
)
def test_other_machines_skip_with_a_reason(target, value, reason, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(target, value)
        with pytest.raises(pytest.skip.Exception, match=f"driver needs {reason}"):
            build.build_driver(tmp_path)


def time_replay_on_stream():
    cuda, tree = torch.cuda, (torch.tensor(3.0), torch.zeros(0), torch.arange(2).expand(2, 2))
    x, *others = copy_to_device(tree, torch.device("cuda"))
    start, end = (cuda.Event(enable_timing=True) for _ in range(2))
    stream, graph = cuda.Stream(), cuda.CUDAGraph()
    stream.wait_stream(cuda.current_stream())
    with cuda.stream(stream):
        graph.capture_begin(cuda.graph_pool_handle(), capture_error_mode="thread_local")
        x.mul_(2)
        graph.capture_end()
        start.record()
        graph.replay()
        time.sleep(0.02)
        stream.record_event(end).synchronize()
    return [one.tolist() for one in (x, *others)], start.elapsed_time(end)


def test_uploads_streams_and_timed_events_work(on_driver):
    values, milliseconds = on_driver(time_replay_on_stream)
    assert values == [6, [], [[0, 1], [0, 1]]]
    assert 20 <= milliseconds < 20_000
