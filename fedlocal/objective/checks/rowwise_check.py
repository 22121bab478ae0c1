"""Check that each output of a model depends on its own input only, for any batch size.

If this holds, an evaluation processes a dataset in batches. Otherwise it processes the whole
dataset at once: an output that depends on the rest of its batch is well defined only then.
"""

import random
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective.checks.tolerances import (
    are_close,
    are_within_rounding,
    record_numeric_precision,
)
from fedlocal.objective.checks.trial_memory import (
    raise_if_out_of_memory,
    suppress_errors_except_oom,
)
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trial_noise import draw_probe_noise

# Number of examples whose outputs are compared, and the batch sizes at which they are computed.
SMALL_BATCH = 8
PROBE_BATCH_SIZES = (1, SMALL_BATCH, 128)
# Largest size of a batch of inputs, and of its outputs.
MAX_BYTES = 16 << 20
MAX_OUTPUT_BYTES = 256 << 20
ROWWISE_SEED = 20_261_129
# Completes the warning "skipped the check ..." of `run_check_or_skip_on_oom`.
ROWWISE_SUBJECT = "that an output does not depend on the rest of its batch; this is assumed"


@use_full_precision()
@torch.no_grad()
def is_output_batch_independent(
    model: nn.Module, inputs: Tensor, forward_fn: Callable[[Tensor], Tensor] | None = None
) -> bool:
    """Return whether a model's output for an example is independent of the rest of its batch.

    The same examples are run in batches of different sizes, and their outputs are compared.

    Args:
        model: The model in eval mode; random noise is added to its trained parameters in place.
        inputs: Examples, [n, ...]; only the first 128 are used.
        forward_fn: Replaces `model(inputs)`. If it is given, only one small batch and its halves
            are compared.
    """
    _perturb_parameters(model)
    small_batch = inputs[:SMALL_BATCH]
    widths = [w for w in PROBE_BATCH_SIZES if w <= SMALL_BATCH or inputs[:w].nbytes <= MAX_BYTES]
    if forward_fn is None:
        forward_fn = model
    else:
        widths = [SMALL_BATCH]
    try:
        halves = small_batch.split(max(1, len(small_batch) // 2))
        split_outputs = torch.cat([forward_fn(part.clone()) for part in halves])
        max_width = max(SMALL_BATCH, MAX_OUTPUT_BYTES // max(1, split_outputs[:1].nbytes))
        widths = [min(width, max_width) for width in widths]
        batch_outputs = [forward_fn(inputs[:width].clone())[: len(small_batch)] for width in widths]
    except (RuntimeError, ValueError, IndexError) as error:
        raise_if_out_of_memory(error)
        # A batch of another size fails, or its output has another number of dimensions.
        return False
    expected = [split_outputs[: len(outputs)] for outputs in batch_outputs]
    if all(map(are_close, expected, batch_outputs, strict=False)):
        return True
    if len(small_batch) < 2:
        return False
    if not are_within_rounding(expected, batch_outputs, lambda: forward_fn(small_batch.clone())):
        return False
    # A coarse dtype's tolerance may hide a weak dependence, which batches of one size still show.
    with suppress_errors_except_oom():
        return not has_batch_dependence(
            model, inputs[: max(widths)], forward_fn, split_outputs.device
        )
    return False


@torch.no_grad()
def can_evaluate_in_batches(model: nn.Module, inputs: Tensor) -> bool:
    """Return whether a model can be evaluated batch by batch instead of on a whole dataset.

    That requires each example's output to be independent of the rest of its batch, which is tested
    on `inputs`. Random outputs and a final `squeeze()` are accepted. The model must be a copy in
    eval mode, since its parameters are perturbed.
    """
    model = _Unsqueezed(model)
    few = inputs[:SMALL_BATCH]
    with (
        use_global_seed(ROWWISE_SEED),
        use_seeded_global_generators(torch.tensor(ROWWISE_SEED, device="cpu"), inputs.device),
    ):
        try:
            output = model(few.clone())
            if are_close(output, model(few.clone())):
                return is_output_batch_independent(model, inputs)
            accepts_one = model(few[:1].clone()).shape == output[:1].shape
            return accepts_one and not has_batch_dependence(model, few, model, inputs.device)
        except Exception as error:
            raise_if_out_of_memory(error)
            # A model may refuse a single example in any way.
            return False


@use_full_precision()
@torch.no_grad()
def has_batch_dependence(
    model: nn.Module, inputs: Tensor, forward_fn: Callable[[Tensor], Tensor], device: torch.device
) -> bool:
    """Return whether an example's output depends on the rest of its batch, at a fixed seed.

    Each half of the batch is in turn replaced by a copy of the other half, whose outputs must stay
    the same. The batch size is constant, so a random model draws the same random numbers.

    Args:
        model: The model in eval mode; random noise is added to its trained parameters in place.
        inputs: One batch, [B, ...].
        forward_fn: Runs the model on a batch.
        device: The device whose random generator is seeded.
    """
    _perturb_parameters(model)

    def call_seeded(*halves: Tensor) -> tuple[Tensor, list[float]]:
        """Return the output, and the next number of each generator."""
        with (
            use_global_seed(ROWWISE_SEED),
            use_seeded_global_generators(torch.tensor(ROWWISE_SEED, device="cpu"), device),
        ):
            output = forward_fn(torch.cat(halves))
            of_torch = [float(torch.rand((), device=one)) for one in ("cpu", device)]
            return output, [*of_torch, random.random(), np.random.rand()]

    halves = inputs[: len(inputs) // 2 * 2].chunk(2)
    whole, draws = call_seeded(*halves)
    if not are_close(whole, call_seeded(*halves)[0]):
        return False
    for place, half in enumerate(halves):
        doubled, other_draws = call_seeded(half, half)
        is_comparable = other_draws == draws and doubled.shape == whole.shape
        if not is_comparable:
            continue
        pair = doubled.chunk(2)[place], whole.chunk(2)[place]
        calls = partial(call_seeded, *halves), partial(call_seeded, half, half)
        if not are_close(*pair) and not are_close(*pair, _find_rounding_epsilon(*calls)):
            return True
    return False


def _find_rounding_epsilon(*computations: Callable[[], object]) -> float:
    """Run two computations, and return the machine epsilon to use in comparing their results.

    It is 0 if all their operations have equal shapes, since such kernels round identically. If the
    shapes differ, or a quantized layer may take its scales from the batch, it is the epsilon of the
    lowest precision that the first computation uses.
    """
    first, second = map(record_numeric_precision, computations)
    return first.epsilon if first.is_quantized or first.shapes != second.shapes else 0.0


def restore_batch_axis(output: Tensor, inputs: Tensor) -> Tensor:
    """Add the batch axis back to `output` if the model squeezed it away for a batch of one."""
    return output[None] if len(inputs) == 1 and output.shape[:1] != (1,) else output


class _Unsqueezed(nn.Module):
    """Wraps a model to restore the batch axis that its `squeeze()` drops for a single example."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Tensor) -> Tensor:
        return restore_batch_axis(self.model(inputs), inputs)


def _perturb_parameters(model: nn.Module) -> None:
    """Add reproducible noise to the trained parameters, in place."""
    generator = torch.Generator().manual_seed(ROWWISE_SEED)
    for p in model.parameters():
        if p.requires_grad:
            p += draw_probe_noise(p, generator).mul_(0.1)
