"""Compute a backward kernel by differentiating its forward kernel."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor

from tests.support.host_cuda.rounding import widen_half


def compute_gradients(
    forward: Callable[..., Sequence[Tensor]],
    inputs: Sequence[Tensor],
    output_gradients: Sequence[Tensor | None],
) -> list[Tensor]:
    def run_backward() -> list[Tensor]:
        leaves = [widen_half(tensor.detach()).clone().requires_grad_() for tensor in inputs]
        pairs = zip(forward(*leaves), output_gradients, strict=False)
        total = sum((output * gradient).sum() for output, gradient in pairs if gradient is not None)
        gradients = torch.autograd.grad(total, leaves, materialize_grads=True)
        return [gradient.to(x.dtype) for gradient, x in zip(gradients, inputs, strict=True)]

    # Autograd is off inside a kernel, but on in a new thread.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run_backward).result()
