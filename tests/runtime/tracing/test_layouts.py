"""The layouts and the order of a traced step's convolutions and poolings keep its results right.

Only float32 runs oneDNN's kernels, so it is compared with float64.
"""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Loop, Vmapped, simulate
from fedlocal.runtime.tracing import backends, layouts
from fedlocal.runtime.tracing.trace import trace_function
from strategies import fedavg
from tests.support.runtime.convolutions import measure_errors, optimize, with_gradients
from tests.support.usercode import plain

pytestmark = pytest.mark.extended

aten = torch.ops.aten
FIRST, LAST = torch.contiguous_format, torch.channels_last


def layouts_of(nodes):
    """Return the layout of the images that each convolution and each gradient receives."""
    places = {aten.convolution.default: 0, aten.convolution_backward.default: 1}
    images = [node.args[places[node.target]] for node in nodes if node.target in places]
    return [one.kwargs["memory_format"] for one in images]


@pytest.mark.parametrize(
    ("channels", "kernel", "stride", "layouts"),
    [
        # With channels last, such gradients of fewer channels than a vector holds may crash.
        (1, 1, 2, [LAST, FIRST]),
        (3, 1, 2, [LAST, FIRST]),
        (4, 1, (1, 2), [LAST, FIRST]),
        (15, 1, 2, [LAST, FIRST]),
        (17, 1, 2, [LAST, LAST]),
        (3, 3, 2, [LAST, LAST]),
        (6, 5, 1, [LAST, FIRST]),
        (32, 5, 2, [FIRST, FIRST]),
    ],
)
def test_a_convolution_is_right_in_its_layout(channels, kernel, stride, layouts):
    torch.manual_seed(0)
    weight = torch.randn(8, channels, kernel, kernel) / (kernel * channels)
    tensors = [torch.randn(8, channels, 32, 32), weight, torch.randn(8)]
    function = with_gradients(lambda *at: F.conv2d(*at, stride=stride))
    step, nodes = optimize(function, tensors)
    assert layouts_of(nodes) == layouts
    assert max(measure_errors(function, step, tensors)) < 1e-5
    assert all(images.is_contiguous(memory_format=LAST) for images in step(*tensors)[:2])


def test_a_convolution_and_its_gradient_share_a_copy_of_the_images():
    function = with_gradients(F.conv2d, [False, True])
    _, nodes = optimize(function, [torch.empty(2, 3, 8, 8), torch.empty(4, 3, 5, 5)])
    assert layouts_of(nodes) == [LAST, LAST]
    assert len(nodes[0].users) == 1


def test_group_normalization_keeps_its_precision_at_a_large_mean():
    # With channels last, its error would be above 1e-3.
    torch.manual_seed(0)
    tensors = [torch.randn(4, 3, 32, 32), torch.randn(16, 3, 3, 3) / 5, torch.full((16,), 100.0)]
    function = with_gradients(lambda *at: F.group_norm(F.conv2d(*at), 2), [True, True, False])
    assert max(measure_errors(function, optimize(function, tensors)[0], tensors)) < 1e-4


class Viewing(nn.Module):
    """Needs contiguous images after convolutions in either layout."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Conv2d(3, 32, 1, 2), nn.Conv2d(32, 4, 5)
        self.last = nn.Linear(16, 3)

    def forward(self, x):
        x = self.first(x)
        x = x.view(len(x), -1).tanh().view(x.shape)
        return self.last(F.max_pool2d(self.second(x).relu(), 2).view(len(x), -1))


@pytest.mark.parametrize("clients_per_batch", [1, 2])
def test_a_model_that_views_its_images_equals_the_plain_runtime(clients_per_batch):
    torch.manual_seed(0)
    clients = [(torch.randn(12, 3, 16, 16), torch.arange(12) % 3) for _ in range(2)]
    model = plain.seeded(Viewing).float()
    exact, recorded = (
        simulate(
            model, clients, fedavg(0.1, 3), 2, 4, runtime=runtime, device="cpu", dtype=dtype
        ).params
        for runtime, dtype in [
            (Loop(), torch.float64),
            (Vmapped(clients_per_batch, program="recorded"), torch.float32),
        ]
    )
    assert (recorded - exact).abs().max() < 1e-6


@pytest.mark.parametrize("norm", [nn.Identity(), nn.GroupNorm(2, 4), nn.BatchNorm2d(4)], ids=str)
def test_a_step_for_a_gpus_compiler_convolves_channels_last(norm):
    first, second = nn.Conv2d(3, 4, 3), nn.Conv2d(4, 2, 3)
    model = nn.Sequential(first, norm, nn.ReLU(), second, nn.Flatten(), nn.Linear(8, 1)).double()
    buffers = dict(model.named_buffers())
    names, weights = zip(*model.named_parameters(), strict=True)

    def compute_loss(weights, x):
        copies = {name: one.clone() for name, one in buffers.items()}
        named = dict(zip(names, weights, strict=True)) | copies
        return torch.func.functional_call(model, named, x).square().sum()

    arguments = tuple(one.detach() for one in weights), torch.randn(5, 3, 6, 6).double()
    gradient = torch.func.grad(compute_loss)
    graph = trace_function(gradient, arguments)[0]
    layouts.use_channels_last(graph)
    seen = []

    class Watch(torch.fx.Interpreter):
        def call_function(self, target, args, kwargs):
            if "convolution" in str(target):
                seen.extend(one for one in args if torch.is_tensor(one) and one.dim() == 4)
            return super().call_function(target, args, kwargs)

    found = Watch(graph).run(*arguments[0], arguments[1])
    torch.testing.assert_close(tuple(found), gradient(*arguments), rtol=0, atol=1e-12)
    assert len(seen) == 10
    assert all(one.is_contiguous(memory_format=torch.channels_last) for one in seen)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("clients_per_batch", [1, 2])
@pytest.mark.parametrize("norm", [nn.GroupNorm(2, 4), nn.BatchNorm2d(4)], ids=["group", "batch"])
def test_the_compiler_takes_a_channels_last_step(monkeypatch, norm, clients_per_batch):
    hoist = backends.hoist_ops_before_concats
    # A CPU's step gets the rewriting of a GPU's.
    monkeypatch.setattr(
        backends, "hoist_ops_before_concats", lambda g: layouts.use_channels_last(g) or hoist(g)
    )
    layers = nn.Conv2d(3, 4, 3), norm, nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.Conv2d(4, 2, 3)
    model = nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.2), nn.Linear(8, 3)).double()
    clients = [(torch.randn(6, 3, 10, 10).double(), torch.arange(6) % 3) for _ in range(2)]
    runtimes = Vmapped(clients_per_batch, program="compiled"), Loop()
    ours, expected = (
        simulate(model, clients, fedavg(0.1, 2), 2, 4, runtime=one) for one in runtimes
    )
    assert ours.executor.endswith("local steps compiled")
    torch.testing.assert_close(
        ours.model.state_dict(), expected.model.state_dict(), rtol=0, atol=1e-12
    )
