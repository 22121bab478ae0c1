"""The numbers that the device computes: the host's, with the roundings of a GPU."""

import torch

from tests.support.fake_cuda.generators import use_generator
from tests.support.fake_cuda.operations import describe_operation, map_nested
from tests.support.fake_cuda.state import gpu

aten = torch.ops.aten


def to_tf32(t):
    """Round float32 to 10 bits of mantissa."""
    if t.dtype != torch.float32:
        return t
    return ((t.contiguous().view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)


def _on_host(operation, name, index, is_tf32, given, named):
    # On a GPU this one keeps an empty buffer for its gradient.
    if name == "log_sigmoid_forward":
        return operation(*given)[0], given[0].new_empty(0)
    if name == "log_sigmoid_backward":
        return given[0] * torch.sigmoid(-given[1])
    if name == "_thnn_fused_lstm_cell":
        return _lstm_cell(*given)
    if name == "_thnn_fused_lstm_cell_backward_impl":
        return _lstm_cell_backward(*given)
    if name in ("convolution", "convolution_backward"):
        factors = (2 if name == "convolution" else 3) if is_tf32 else 0
        result = operation(*map(to_tf32, given[:factors]), *given[factors:], **named)
        return map_nested(_jittered, result) if gpu.jitter else result
    if gpu.reordered and name in ("mm", "bmm", "addmm"):
        given = [*given[:-2], given[-2].flip(-1), given[-1].flip(-2)]
    if gpu.reordered and name == "topk":
        dim = given[2] if len(given) > 2 else -1
        values, places = operation(given[0].flip(dim), *given[1:], **named)
        return values, given[0].shape[dim] - 1 - places
    if gpu.atomic and name == "index_add":
        order = torch.randperm(len(given[2]), generator=JITTER)
        given = [*given[:2], given[2][order], given[3].index_select(given[1], order)]
    if gpu.atomic and name == "nll_loss2d_forward" and given[3] == 1:
        # The mean: each image adds its sum.
        sums = operation(*given[:3], 0, given[4])[0].flatten(1).sum(1)
        weight = operation(*given)[1]
        return sum(sums[torch.randperm(len(sums), generator=JITTER)]) / weight, weight
    if describe_operation(operation).is_random:
        with use_generator(index):
            return operation(*given, **named)
    return operation(*given, **named)


def _lstm_cell(input_gates, hidden_gates, cell, *biases):
    """The cell of `nn.LSTM` on a GPU without cuDNN; its workspace holds the gates."""
    gates = sum((one for one in biases if one is not None), input_gates + hidden_gates)
    enter, forget, new, leave = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + enter.sigmoid() * new.tanh()
    return leave.sigmoid() * cell.tanh(), cell, gates


def _lstm_cell_backward(of_hidden, of_cell, before, cell, gates, has_bias):
    # This formula takes the gates in two terms.
    terms = gates, torch.zeros_like(gates), None, None
    found = aten._thnn_differentiable_lstm_cell_backward(of_hidden, of_cell, *terms, before, cell)
    return found[0], found[2], found[0].sum(0)


JITTER = torch.Generator().manual_seed(0)


def _jittered(t):
    return t * (1 + gpu.jitter * torch.randn(t.shape, generator=JITTER))
