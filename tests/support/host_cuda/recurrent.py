"""The recurrent layers of cuDNN, with the signatures of torch's operators."""

import warnings
from functools import partial
from typing import NamedTuple

import torch

from tests.support.host_cuda.gradients import compute_gradients
from tests.support.host_cuda.rounding import widen_half
from tests.support.host_cuda.seeds import use_seed
from tests.support.host_cuda.tensors import map_tensors

# Indexed by cuDNN's mode.
LAYERS = (torch.rnn_relu, torch.rnn_tanh, torch.lstm, torch.gru)


class Options(NamedTuple):
    mode: int
    hidden_size: int
    projection_size: int
    num_layers: int
    is_batch_first: bool
    dropout: float
    is_training: bool
    is_bidirectional: bool
    batch_sizes: list[int]


def create_dropout_state(_dropout, _is_training, seed, **_tensor_options):
    return torch.tensor([seed])


def run_rnn(x, weights, weights_per_layer, flat_weights, h, c, *rest):
    if flat_weights is None:
        message = "RNN module weights are not part of single contiguous chunk of memory"
        warnings.warn(message, stacklevel=1)
    *options, dropout_state = rest
    seed = torch.zeros(1) if dropout_state is None else dropout_state.add_(1).clone()
    inputs = map_tensors(widen_half, (x, h, c, *weights))
    results = _run_layers(Options(*options), weights_per_layer, seed, *inputs)
    outputs = [result.to(x.dtype) for result in results]
    if len(outputs) == 2:
        # Only an LSTM has a cell state.
        outputs.append(x.new_empty(0))
    # The seed reaches the backward pass in place of cuDNN's reserve space.
    return *outputs, seed, x.new_empty(0)


def run_rnn_backward(x, weights, weights_per_layer, _flat_weights, h, c, _output, *rest):
    output_gradients = rest[:3]
    *fields, _dropout_state, seed, _mask = rest[3:]
    options = Options(*fields)
    if not options.is_training:
        raise RuntimeError("cudnn RNN backward can only be called in training mode")
    forward = partial(_run_layers, options, weights_per_layer, seed)
    inputs = (x, h, h if c is None else c, *weights)
    gradients = compute_gradients(forward, inputs, output_gradients)
    return *gradients[:3], gradients[3:]


def _run_layers(options, weights_per_layer, seed, x, h, c, *weights):
    layer = LAYERS[options.mode]
    state = (h, c) if layer is torch.lstm else h
    has_biases = weights_per_layer >= 4
    settings = (options.num_layers, options.dropout, options.is_training, options.is_bidirectional)
    args = (state, weights, has_biases, *settings)
    with use_seed(int(seed)):
        if options.batch_sizes:
            return layer(x, torch.tensor(options.batch_sizes), *args)
        return layer(x, *args, options.is_batch_first)
