"""Test on one or two clients whether clients can be batched with vmap."""

from collections.abc import Callable

import torch
from torch import Tensor

from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.client import get_step_batch
from fedlocal.rounds.run_state import Broadcast, ClientState, PaddedWork
from fedlocal.rounds.runtime_interface import ClientProtocol
from fedlocal.runtime.round_parts import (
    compute_start_models,
    get_step_inputs,
    vectorize_round_end,
    vectorize_round_start,
    vectorize_step,
)
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.utils.run_warnings import suppress_warnings
from fedlocal.vectors.trees import Tree, expand, leaves, take, unflatten_like

# torch.vmap raises these for operations that it cannot batch, and for user code that looks at
# values (`if`, `.item()`).
VMAP_ERRORS = (RuntimeError, ValueError, TypeError, AttributeError, AssertionError)


class NotBatchable(Exception):
    """Raised if vmap cannot train the clients of several runs of a sweep in one batch.

    The runs must then be executed separately.
    """


def find_batching_obstacle(
    client: ClientProtocol, states: ClientState, broadcast: Broadcast, work: PaddedWork
) -> str:
    """Try a one-step round under `torch.vmap`; return why it fails, or "" if it works.

    Args:
        client: The client-side computations of a round.
        states: States of the G test clients (one or two), every tensor [G, ...].
        broadcast: The models and other values that these clients receive from the server.
        work: Their mini-batches and learning rates; per-step tensors are [steps, G, ...].

    Raises:
        Exception: Any error that computing a client's gradient raises without vmap.
    """
    try:
        with suppress_warnings():
            models = compute_start_models(client, states, broadcast, work)
    except VMAP_ERRORS as error:
        return shorten_error(error)
    gradient_inputs = models, client.parts(states, broadcast), get_step_batch(work, 0)
    reason = find_gradient_vmap_obstacle(
        client.gradients.step, gradient_inputs, client.gradients.precision
    )
    if reason:
        return reason
    round_inputs = states, broadcast, work

    def run_round(*tensors: Tensor) -> tuple[()]:
        _run_one_step_trial_round(client, *unflatten_like(round_inputs, tensors))
        return ()

    try:
        with suppress_warnings():
            if len(broadcast.model) > 1:
                _run_one_step_trial_round(client, *round_inputs)
            else:
                # A group of one would bypass vmap.
                torch.vmap(run_round)(*leaves(expand(round_inputs, 1)))
    except VMAP_ERRORS as error:
        return shorten_error(error)
    return ""


def _run_one_step_trial_round(
    client: ClientProtocol, states: ClientState, broadcast: Broadcast, work: PaddedWork
) -> None:
    """Run a vectorized round with a single local step, only to see whether it raises."""
    at_start, local = vectorize_round_start(client)(states, broadcast, work)
    shared = at_start, work.mask, broadcast.correction
    local = vectorize_step(client)(local, take(get_step_inputs(work), 0), shared)
    vectorize_round_end(client)(states, at_start, local, broadcast.correction, work)


@use_full_precision()
def find_gradient_vmap_obstacle(gradient: Callable[..., Tree], inputs: Tree, precision: str) -> str:
    """Return why `torch.vmap(gradient)` fails or disagrees with a plain loop; "" if it agrees.

    Args:
        gradient: Function that computes one client's gradient.
        inputs: Its arguments for G clients, every tensor [G, ...]; the first is the model.
        precision: Precision of the computation ("full", "tf32" or "bf16"), which sets the
            tolerance.
    """
    sequential = [gradient(*take(inputs, row)) for row in range(len(inputs[0]))]
    try:
        with suppress_warnings():
            batched = torch.vmap(gradient)(*inputs)
    except VMAP_ERRORS as error:
        return shorten_error(error)
    for row, expected in enumerate(sequential):
        actual = take(batched, row)
        pairs = zip(leaves(tuple(actual)), leaves(tuple(expected)), strict=True)
        # A coarser dtype inside the model widens no tolerance here: a failure costs only time.
        if not all(_are_gradients_close(one, other, precision) for one, other in pairs):
            return "torch.vmap gives a different gradient than the model without vmap"
    return ""


def _are_gradients_close(actual: Tensor, expected: Tensor, precision: str) -> bool:
    """Return whether two gradients differ by rounding only, relative to the largest entry.

    `precision` ("full", "tf32" or "bf16") sets the tolerance. The result is also True if `expected`
    has a non-finite entry.
    """
    compute_dtype = {"bf16": torch.bfloat16, "tf32": torch.float16}.get(precision, actual.dtype)
    if not actual.numel() or not bool(torch.isfinite(expected).all()):
        return True
    tolerance = torch.finfo(compute_dtype).eps ** 0.5 * max(float(expected.abs().max()), 1e-30)
    return bool(((actual - expected).abs() <= tolerance).all())
