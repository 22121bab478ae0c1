"""Substitutes for the operators whose CPU kernel is missing or behaves differently."""

from functools import partial

import torch

from tests.support.host_cuda import attention, recurrent
from tests.support.host_cuda.rounding import widen_half

aten = torch.ops.aten


def run_batch_norm(*args):
    reserve_space = torch.empty(0, dtype=torch.uint8)
    return *aten.native_batch_norm(*args), reserve_space


def run_batch_norm_backward(x, gradient, weight, *rest):
    *statistics, eps, _reserve_space = rest
    return aten.native_batch_norm_backward(gradient, x, weight, *statistics, True, eps, [True] * 3)


def run_rms_norm(x, shape, weight, eps):
    mean_square = _average_last_dims(widen_half(x).square(), shape)
    eps = torch.finfo(mean_square.dtype).eps if eps is None else eps
    scale = (mean_square + eps).rsqrt()
    return (x * scale * (1 if weight is None else weight)).to(x.dtype), scale


def run_rms_norm_backward(gradient, x, shape, scale, weight, mask):
    normalized = x * scale
    weighted = gradient * (1 if weight is None else weight)
    x_gradient = scale * (weighted - normalized * _average_last_dims(weighted * normalized, shape))
    weight_gradient = (gradient * normalized).sum_to_size(shape).to(x.dtype) if mask[1] else None
    return x_gradient.to(x.dtype), weight_gradient


def _average_last_dims(tensor, shape):
    return tensor.mean(list(range(-len(shape), 0)), keepdim=True)


def run_topk(x, k, dim=-1, largest=True, is_sorted=True):
    """Unsorted, CUDA returns the entries that beat the k-th by position, and then its ties."""
    values, indices = aten.topk(x, k, dim, largest)
    if k and not is_sorted:
        is_tie = values == values.narrow(dim, k - 1, 1)
        indices = indices.gather(dim, (indices + is_tie * x.shape[dim]).argsort(dim))
    return x.gather(dim, indices), indices


def run_softmax(operator, x, dim, half_to_float):
    return operator(x.float() if half_to_float else x, dim, False)


def run_softmax_backward(operator, gradient, output, dim, _input_dtype):
    return operator(gradient, output, dim, gradient.dtype)


def run_log_sigmoid(x):
    """Unlike the CPU's kernel, CUDA's leaves its buffer empty."""
    return aten.log_sigmoid_forward(x)[0], x.new_empty(0)


def run_log_sigmoid_backward(gradient, x, _buffer):
    return gradient * (-x).sigmoid()


SUBSTITUTES = {
    "log_sigmoid_forward": run_log_sigmoid,
    "log_sigmoid_backward": run_log_sigmoid_backward,
    "cudnn_batch_norm": run_batch_norm,
    "cudnn_batch_norm_backward": run_batch_norm_backward,
    "_scaled_dot_product_efficient_attention": attention.run_efficient,
    "_scaled_dot_product_efficient_attention_backward": attention.run_efficient_backward,
    "_scaled_dot_product_flash_attention": attention.run_flash,
    "_scaled_dot_product_flash_attention_backward": attention.run_flash_backward,
    "_cudnn_rnn": recurrent.run_rnn,
    "_cudnn_rnn_backward": recurrent.run_rnn_backward,
    "_cudnn_init_dropout_state": recurrent.create_dropout_state,
    "topk": run_topk,
    "_fused_rms_norm": run_rms_norm,
    "_fused_rms_norm_backward": run_rms_norm_backward,
    "_softmax": partial(run_softmax, aten._softmax),
    "_log_softmax": partial(run_softmax, aten._log_softmax),
    "_softmax_backward_data": partial(run_softmax_backward, aten._softmax_backward_data),
    "_log_softmax_backward_data": partial(run_softmax_backward, aten._log_softmax_backward_data),
}
