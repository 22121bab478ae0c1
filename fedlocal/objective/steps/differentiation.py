"""Compute and clip the gradients of an objective, inside and outside of vmap."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.func import debug_unwrap, grad_and_value

from fedlocal.objective.gradients import StepGradient
from fedlocal.utils.torch_private import is_fake_tensor
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, is_absent, leaves, tree_map, unflatten_like

# Parameters with respect to which a gradient is taken: shared [P], and personal [Q] or ().
Point = tuple[Tensor, Tree]


def is_torch_func_wrapped(tensor: Tensor) -> bool:
    """Return whether a tensor is wrapped by a torch.func transform, such as vmap."""
    return debug_unwrap(tensor, recurse=False) is not tensor


def is_tracing_placeholder(tensor: Tensor) -> bool:
    """Return whether a tensor is a fake tensor without values, as used while tracing a graph."""
    inner = debug_unwrap(tensor)
    return type(inner) is not Tensor and is_fake_tensor(inner)


def differentiate_by_torch_func(
    loss_fn: Callable[..., Any], point: Point, loss_args: Tree
) -> StepGradient:
    """Compute a gradient with `torch.func`, which works inside vmap.

    Args:
        loss_fn: Called as `loss_fn(point, *loss_args)`; returns (value to differentiate, (reported
            loss, new buffers)).
        point: The flat shared and personal parameters at which the gradient is taken.
        loss_args: Further arguments of `loss_fn`, which are not differentiated.
    """

    def call_flat(at: tuple[Tensor, ...], *others: Tensor) -> tuple[Tensor, tuple[Tensor, Tree]]:
        return loss_fn(unflatten_like(point, at), *unflatten_like(loss_args, others))

    # The arguments are flat, because torch.func would traverse nested tuples at every call.
    differentiate = grad_and_value(call_flat, has_aux=True)
    grads, (_, (loss, buffers)) = differentiate(tuple(leaves(point)), *leaves(loss_args))
    shared, personal = unflatten_like(point, grads)
    return StepGradient(shared, personal, loss, buffers)


def differentiate_by_autograd(
    loss_fn: Callable[..., Any], point: Point, loss_args: tuple[Tree, ...]
) -> StepGradient:
    """Compute a gradient with `torch.autograd`, which works only outside vmap.

    This is faster than `torch.func`, whose gradients can be differentiated again. Unused parameters
    get a zero gradient.

    Args:
        loss_fn: Called as `loss_fn(point, *loss_args)`; returns (value to differentiate, (reported
            loss, new buffers)).
        point: The flat shared and personal parameters at which the gradient is taken.
        loss_args: Further arguments of `loss_fn`, which are not differentiated.
    """
    with torch.enable_grad():
        x, x_personal = point
        at = (
            x.detach().requires_grad_(),
            x_personal if is_absent(x_personal) else x_personal.detach().requires_grad_(),
        )
        objective, (loss, buffers) = loss_fn(at, *loss_args)
        if not objective.requires_grad:
            shared, personal = tree_map(torch.zeros_like, point)
            return StepGradient(shared, personal, loss, buffers)
        grads = torch.autograd.grad(objective, tuple(leaves(at)), allow_unused=True)
    if grads[0] is None or grads[-1] is None:
        grads = [
            torch.zeros_like(t) if g is None else g for g, t in zip(grads, leaves(at), strict=True)
        ]
    shared, personal = unflatten_like(point, grads)
    return StepGradient(shared, personal, loss, buffers)


def add_l2_gradient(grad: StepGradient, l2: float, point: Point) -> StepGradient:
    """Return `grad` plus the gradient of the L2 penalty, which is `l2` times the parameters.

    `point` is the pair of the shared and the personal parameter vectors.
    """
    shared, personal = tree_map(lambda g, at: g + l2 * at, (grad.shared, grad.personal), point)
    return grad._replace(shared=shared, personal=personal)


def clip_joint_norm(grad: StepGradient, max_norm: float) -> dict[str, Tree]:
    """Clip the shared and the personal gradient so that their joint norm is at most `max_norm`.

    Returns:
        The clipped gradients under the keys "shared" and, if there are personal parameters,
        "personal".
    """
    if is_absent(grad.personal):
        return {"shared": clip_to_norm(grad.shared, max_norm)}
    whole = clip_to_norm(torch.cat([grad.shared, grad.personal]), max_norm)
    shared, personal = whole.split([len(grad.shared), len(grad.personal)])
    return {"shared": shared, "personal": personal}


def clip_to_norm(grad: Tensor, norm: float) -> Tensor:
    """Clip a gradient [P] so that its Euclidean norm is at most `norm`.

    A zero gradient stays zero, and norm = inf clips nothing. If the gradient's norm overflows, the
    result is NaN and not zero, so that divergence is visible.

    Reference: Pascanu, Mikolov, Bengio. On the difficulty of training recurrent neural networks.
    2013. https://arxiv.org/abs/1211.5063

    >>> clip_to_norm(torch.tensor([3.0, 4.0]), 1.0), clip_to_norm(torch.zeros(2), 1.0)
    (tensor([0.6000, 0.8000]), tensor([0., 0.]))
    """
    grad_norm = l2_norm(grad)
    return grad * torch.where(grad_norm.isinf(), torch.nan, torch.clamp(norm / grad_norm, max=1.0))
