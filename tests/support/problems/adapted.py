"""One linear layer with an adapter of peft and a trained bias, and clients for it."""

import numpy as np
import torch
from torch import nn

import fedlocal
from tests.support.problems.least_squares import UNEQUAL_SIZES, half_squared_error

INPUTS, OUTPUTS, RANK, SCALE = 40, 30, 3, 2.0
WEIGHTS = np.array(UNEQUAL_SIZES) / sum(UNEQUAL_SIZES)
_rng = np.random.default_rng(0)
DATA = [(_rng.normal(size=(n, INPUTS)), _rng.normal(size=(n, OUTPUTS))) for n in UNEQUAL_SIZES]
# Bytes of a message without values.
HEADER = 32


def adapted(transposed=False, **config):
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    with torch.random.fork_rng():
        torch.manual_seed(0)
        layer = Conv1D(OUTPUTS, INPUTS) if transposed else nn.Linear(INPUTS, OUTPUTS)
        given = {"r": RANK, "lora_alpha": SCALE * RANK, "bias": "all"} | config
        lora = LoraConfig(target_modules=["0"], fan_in_fan_out=transposed, **given)
        return get_peft_model(nn.Sequential(layer), lora).double()


def classifier(input_shape, num_outputs):
    """A linear model with an adapter, for `model=own`."""
    from peft import LoraConfig, get_peft_model

    layers = nn.Sequential(nn.Linear(*input_shape, num_outputs))
    return get_peft_model(layers, LoraConfig(r=1, target_modules=["0"]))


def parts(model):
    """W [outputs, inputs], A, B and the bias."""
    layer = model.base_model.model[0]
    w = layer.weight.T if layer.fan_in_fan_out else layer.weight
    found = w, layer.lora_A.default.weight, layer.lora_B.default.weight, layer.bias
    return [tensor.detach().numpy() for tensor in found]


def effective(model):
    w, a, b, _ = parts(model)
    return w + SCALE * b @ a


def simulate(model, strategy, rounds=3, **options):
    clients = [(torch.from_numpy(x), torch.from_numpy(y)) for x, y in DATA]
    options = {"batch_size": 0, "loss": half_squared_error, "device": "cpu", "seed": 4} | options
    return fedlocal.simulate(model, clients, strategy, rounds, **options)


def apart(a, b):
    return np.abs(a - b).max()
