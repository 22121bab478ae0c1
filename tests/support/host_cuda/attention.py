"""Fused attention, with the signatures of torch's operators; tensors are [B, heads, L, width]."""

import torch

from tests.support.host_cuda.gradients import compute_gradients
from tests.support.host_cuda.rounding import noise_generator
from tests.support.host_cuda.seeds import draw_seed, use_seed

KEYS_PER_BLOCK = 128


def run_efficient(q, k, v, bias, _needs_logsumexp, dropout=0.0, is_causal=False, scale=None):
    seed = torch.tensor(draw_seed() if dropout else 0)
    return _compute_attention(q, k, v, bias, dropout, is_causal, scale, seed), None, seed, None


def run_efficient_backward(
    gradient, q, k, v, bias, _output, _logsumexp, seed, _offset, dropout, _mask,
    is_causal=False, scale=None,
):  # fmt: skip
    def forward(*inputs):
        return [_compute_attention(*inputs, dropout, is_causal, scale, seed)]

    bias = torch.zeros(()) if bias is None else bias
    return compute_gradients(forward, (q, k, v, bias), [gradient])


def run_flash(q, k, v, dropout=0.0, is_causal=False, _needs_debug_mask=False, scale=None):
    output, _, seed, _ = run_efficient(q, k, v, None, True, dropout, is_causal, scale)
    return output, None, None, None, None, None, seed, None, None


def run_flash_backward(
    gradient, q, k, v, _output, _logsumexp, _starts_q, _starts_k, _max_q, _max_k,
    dropout, is_causal, seed, _offset, scale=None,
):  # fmt: skip
    """Each block of keys adds its float32 term to the queries' gradient, in a random order."""

    def forward(*inputs):
        return [_compute_attention(q, *inputs, dropout, is_causal, scale, seed.flatten()[0])]

    # The gradient of a bias is the gradient of the scores.
    bias = torch.zeros(*q.shape[:3], k.shape[2])
    k_gradient, v_gradient, score_gradient = compute_gradients(forward, (k, v, bias), [gradient])
    key_blocks = _repeat_heads(k, q).split(KEYS_PER_BLOCK, 2)
    terms = list(
        map(torch.matmul, score_gradient.split(KEYS_PER_BLOCK, 3), key_blocks, strict=True)
    )
    if not torch.are_deterministic_algorithms_enabled():
        terms = [terms[index] for index in torch.randperm(len(terms), generator=noise_generator)]
    q_gradient = sum(terms) * _choose_scale(scale, q)
    return q_gradient.to(q.dtype), k_gradient, v_gradient


def _compute_attention(q, k, v, bias, dropout, is_causal, scale, seed):
    scores = q.float() @ _repeat_heads(k, q).mT * _choose_scale(scale, q)
    if bias is not None:
        scores = scores + bias
    if is_causal:
        scores = scores.masked_fill(torch.ones(scores.shape[-2:]).triu(1) > 0, -torch.inf)
    with use_seed(int(seed) if dropout else 0):
        weights = torch.dropout(torch.ops.aten._safe_softmax(scores, -1), dropout, True)
    return weights @ _repeat_heads(v, q)


def _repeat_heads(tensor, q):
    return tensor.float().repeat_interleave(q.shape[1] // tensor.shape[1], 1)


def _choose_scale(scale, q):
    return q.shape[-1] ** -0.5 if scale is None else scale
