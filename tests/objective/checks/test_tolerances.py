"""Tolerances follow the coarsest dtype in which a model computes, and hide no fault."""

import random

import pytest
import torch
from torch import nn
from torch.backends import cudnn

import fedlocal
from fedlocal.objective.checks.rowwise_check import is_output_batch_independent
from fedlocal.objective.checks.tolerances import has_only_rounding_noise, record_numeric_precision
from fedlocal.objective.network.upcasting import enable_upcasting
from strategies import fedavg

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 4
NOISE = random.Random(0)
COARSE = {
    "frozen": lambda x: (x.bfloat16() @ torch.eye(4, dtype=torch.bfloat16)).float(),
    "autocast": torch.autocast("cpu")(lambda x: (x @ torch.eye(4)).float()),
    "cast": lambda x: x.half().float(),
    "quantized": lambda x: torch.fake_quantize_per_tensor_affine(x, 0.03, 0, -128, 127),
    "int8": lambda x: x + ((30 * x).to(torch.int8) / 30 - x).detach(),
}


class Layer(nn.Linear):
    def __init__(self, finish):
        torch.manual_seed(0)
        super().__init__(4, 4)
        self.finish = finish

    def forward(self, x):
        return self.finish(super().forward(x))


def vary(x):
    return x * (1 + 0.01 * NOISE.random())


def vary_gradient(x):
    if x.requires_grad:
        x.register_hook(vary)
    return x


def run(model, **options):
    NOISE.seed(0)
    options |= {"runtime": "loop", "device": "cpu"}
    return fedlocal.simulate(model, [(X, Y)], fedavg(0.1, 1), 1, 4, **options)


@pytest.mark.extended
@pytest.mark.parametrize("kind", COARSE)
def test_gradients_may_vary_within_a_coarse_dtype(kind):
    assert run(Layer(lambda x: vary_gradient(COARSE[kind](x)))).is_finished


def test_gradients_in_float32_may_not_vary_as_much():
    with pytest.raises(ValueError, match="is not the one that backward"):
        run(Layer(vary_gradient))


@pytest.mark.parametrize("kind", [*COARSE, "float32"])
def test_outputs_may_vary_within_a_coarse_dtype(kind):
    def call():
        return (vary(COARSE.get(kind, torch.clone)(X)),)

    NOISE.seed(0)
    assert has_only_rounding_noise(call(), call, call, [torch.float32]) == (kind in COARSE)


def test_a_coarse_dtype_hides_no_listed_parameter_with_a_small_gradient():
    class Listed(Layer):
        def forward(self, x):
            return super().forward(x) + 0.01 * self.listed[0]

    model = Listed(COARSE["frozen"])
    model.listed = [model.bias]
    with pytest.raises(ValueError, match="is not the one that backward"):
        run(model)


@pytest.mark.extended
@pytest.mark.parametrize("kind", COARSE)
def test_rounding_that_depends_on_the_batch_size_keeps_evaluations_in_batches(kind, caplog):
    model = Layer(lambda x: COARSE[kind](x) * (1 + 0.004 * (len(x) % 3)))
    run(model, evaluate=fedlocal.Evaluate(batch_size=4))
    assert "scored whole" not in caplog.text


def test_a_coarse_dtype_hides_no_weak_dependence_on_the_batch():
    assert not is_output_batch_independent(
        Layer(lambda x: COARSE["frozen"](x) + 0.02 * x.mean(0)), X
    )


def test_a_quantizer_may_take_its_scale_from_the_batch():
    def quantize(x):
        scale = x.abs().max() / 127
        return (x / scale).round() * scale

    assert is_output_batch_independent(Layer(quantize), X)


def test_storage_in_16_bits_is_no_computation():
    model = nn.Sequential(nn.Embedding(4, 4), nn.Linear(4, 4)).bfloat16().requires_grad_(False)
    enable_upcasting(model, torch.bfloat16)
    assert record_numeric_precision(lambda: model(Y)).epsilon == torch.finfo(torch.float32).eps


def test_a_model_may_set_cudnns_flags():
    def finish(x):
        with cudnn.flags(enabled=False):
            return x.tanh()

    assert torch.equal(run(Layer(finish)).params, run(Layer(torch.tanh)).params)
    assert cudnn.enabled and cudnn.allow_tf32
