"""The contexts of fedlocal, of `aggregate` and of the caller do not change what a hook computes."""

from contextlib import contextmanager, nullcontext
from functools import cache, partial

import pytest
import torch
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils import parametrize
from torch.utils.flop_counter import FlopCounterMode

from fedlocal import Method
from tests.support.methods.problem import TEST, assert_close, create_mlp, run

pytestmark = pytest.mark.extended

MODES = {
    "none": nullcontext,
    "no_grad": torch.no_grad,
    "inference": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu"),
    "disabled autocast": partial(torch.autocast, "cpu", enabled=False),
}


@cache
def train_default(rounds):
    return run(Method(), rounds=rounds).model.state_dict()


def take_mixed_steps(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(4):
        optimizer.zero_grad()
        with torch.autocast("cpu"):
            loss = F.cross_entropy(model(TEST[0].float()), TEST[1])
        (loss + model(TEST[0].float()).square().mean()).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("mode", MODES)
def test_autocast_in_train_uses_the_weights_of_each_step(mode):
    class Mixed(Method):
        def train(self, client, message):
            return take_mixed_steps(client.model)

        def aggregate(self, server, replies):
            with MODES[mode]():
                server.model.load_state_dict(dict(replies)[3])

    result = run(Mixed(), create_mlp().float(), rounds=1)
    assert_close(result.model.state_dict(), take_mixed_steps(create_mlp().float()), atol=0)


class MixedOnServer(Method):
    def aggregate(self, server, replies):
        super().aggregate(server, replies)
        take_mixed_steps(server.model)


@cache
def measure_plain_loss():
    return run(MixedOnServer(period=2), create_mlp().float()).history[-1]["test_loss"]


@pytest.mark.parametrize("mode", MODES)
def test_the_modes_of_the_caller_reach_no_hook(mode):
    model = create_mlp().float()
    with MODES[mode]():
        inside = run(MixedOnServer(period=2), model)
    assert inside.history[-1]["test_loss"] == measure_plain_loss()


@contextmanager
def use_float64():
    torch.set_default_dtype(torch.float64)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


def differentiate_square():
    x = torch.ones((), requires_grad=True)
    return torch.autograd.grad(x * x, x)[0].item()


def has_cached_weight():
    layer = parametrize.register_parametrization(torch.nn.Linear(1, 1), "weight", torch.nn.Tanh())
    return layer.weight is layer.weight


@pytest.mark.parametrize(
    ("context", "observe"),
    [
        (use_float64, torch.get_default_dtype),
        (partial(torch.device, "meta"), lambda: torch.zeros(1).device),
        (partial(torch.autocast, "cpu", torch.float16), partial(torch.get_autocast_dtype, "cpu")),
        (partial(sdpa_kernel, SDPBackend.MATH), torch.backends.cuda.flash_sdp_enabled),
        (partial(torch.autograd.set_detect_anomaly, True), torch.is_anomaly_enabled),
        (
            partial(torch.autograd.graph.saved_tensors_hooks, torch.zeros_like, torch.clone),
            differentiate_square,
        ),
        (parametrize.cached, has_cached_weight),
    ],
)
def test_a_context_of_aggregate_holds_only_there(context, observe):
    outside = observe()

    class Observing(Method):
        def train(self, client, message):
            return observe() == outside

        def aggregate(self, server, replies):
            with context():
                server.state["seen"] = [(reply, observe() == outside) for _, reply in replies]

    assert run(Observing(), rounds=1).server_state["seen"] == [(True, False)] * 4


def test_a_dispatch_mode_sees_the_clients_only_if_the_caller_entered_it():
    class Counting(Method):
        def aggregate(self, server, replies):
            with FlopCounterMode(display=False) as counter:
                super().aggregate(server, replies)
            server.log(flops=counter.get_total_flops())

        def evaluate(self, model, batches):
            return {}

    with FlopCounterMode(display=False) as outer:
        assert run(Counting(period=1), rounds=1).history[0]["flops"] == 0
    assert outer.get_total_flops() > 0


@pytest.mark.parametrize(
    "name",
    [
        "torch.overrides._get_current_function_mode_stack",
        "torch.utils._python_dispatch._get_current_dispatch_mode_stack",
        "torch._C._autograd._top_saved_tensors_default_hooks",
        "torch._C._autograd._push_saved_tensors_default_hooks",
        "torch.nn.utils.parametrize._cache_enabled",
        "torch.autocast_decrement_nesting",
        "torch.set_anomaly_enabled",
    ],
)
def test_the_default_method_warns_of_a_missing_private_name(name, monkeypatch):
    expected = train_default(1)
    monkeypatch.delattr(name)
    with pytest.warns(UserWarning, match=f"lacks {name.rpartition('.')[2]}, so"):
        found = run(Method(), rounds=1).model.state_dict()
    assert_close(found, expected, atol=0)


@pytest.mark.parametrize("name", ["_version", "_post_accumulate_grad_hooks"])
@pytest.mark.filterwarnings("ignore:torch .* lacks")
def test_the_default_method_runs_without_a_private_attribute_of_tensors(name, monkeypatch):
    expected = train_default(3)
    missing = property(lambda tensor: tensor.renamed, lambda tensor, value: None)
    monkeypatch.setattr(torch.Tensor, name, missing)
    assert_close(run(Method()).model.state_dict(), expected, atol=0)
