"""Check that each output of a model depends on its own input only, and whether padding is safe.

If the outputs are independent, an evaluation processes a dataset in batches. Otherwise it processes
the whole dataset at once: an output that depends on the rest of its batch is well defined only
then.

Padding mini-batches to a common size, with a mask, lets one call compute clients with different
batch sizes. It is correct only if the model treats each example independently and the loss is the
mean of its per-example values. Only the losses listed here are trusted to be such a mean.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.target_check import has_target_value
from fedlocal.objective.checks.dry_run import (
    raise_if_out_of_memory,
    run_check_or_skip_on_oom,
    suppress_errors_except_oom,
)
from fedlocal.objective.checks.tolerances import (
    are_close,
    are_within_rounding,
    record_numeric_precision,
)
from fedlocal.objective.criteria import (
    MAE,
    MSE,
    NLL,
    TORCH_IGNORE_INDEX,
    BinaryCrossEntropy,
    CrossEntropy,
    Huber,
    get_ignore_index,
)
from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.objective import Objective
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trees import is_present, leaves
from fedlocal.vectors.trial_noise import draw_probe_noise

# Number of examples whose outputs are compared, and the batch sizes at which they are computed.
SMALL_BATCH = 8
PROBE_BATCH_SIZES = (1, SMALL_BATCH, 128)
# Largest size of a batch of inputs, and of its outputs.
_MAX_BYTES = 16 << 20
_MAX_OUTPUT_BYTES = 256 << 20
ROWWISE_SEED = 20_261_129
# Completes the warning "skipped the check ..." of `run_check_or_skip_on_oom`.
ROWWISE_SUBJECT = "that an output does not depend on the rest of its batch; this is assumed"

# Losses that are means over examples, provided that they have no weights and ignore no target.
_MEAN_LOSS_FUNCTIONS = {
    cross_entropy, squared_error, F.binary_cross_entropy, F.binary_cross_entropy_with_logits,
    F.cross_entropy, F.huber_loss, F.l1_loss, F.mse_loss, F.nll_loss, F.smooth_l1_loss,
}  # fmt: skip
_MEAN_LOSS_CLASSES = {
    MAE, MSE, NLL, BinaryCrossEntropy, CrossEntropy, Huber, nn.BCELoss, nn.BCEWithLogitsLoss,
    nn.CrossEntropyLoss, nn.HuberLoss, nn.L1Loss, nn.MSELoss, nn.NLLLoss, nn.SmoothL1Loss,
}  # fmt: skip

# Standard deviation of the perturbation of the parameters, and its seed: initially all outputs
# may be equal, which would hide that they depend on each other.
_PERTURBATION = 0.1
_PADDING_SEED = 7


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
    widths = [w for w in PROBE_BATCH_SIZES if w <= SMALL_BATCH or inputs[:w].nbytes <= _MAX_BYTES]
    if forward_fn is None:
        forward_fn = model
    else:
        widths = [SMALL_BATCH]
    try:
        halves = small_batch.split(max(1, len(small_batch) // 2))
        split_outputs = torch.cat([forward_fn(part.clone()) for part in halves])
        max_width = max(SMALL_BATCH, _MAX_OUTPUT_BYTES // max(1, split_outputs[:1].nbytes))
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
    `forward_fn` runs `model`, which is in eval mode, on the batch `inputs` [B, ...]. Noise is added
    to the model's trained parameters in place, and the generator of `device` is seeded.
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
        if are_close(*pair):
            continue
        # Kernels round identically if all operations have equal shapes, unless a quantized layer
        # takes its scales from the batch.
        first, second = map(record_numeric_precision, calls)
        may_round = first.is_quantized or first.shapes != second.shapes
        if not are_close(*pair, first.epsilon if may_round else 0.0):
            return True
    return False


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


def is_mean_over_examples(loss: Any, targets: Tensor) -> bool:
    """Return whether a loss is known to be the mean of its values on single examples.

    >>> targets = torch.tensor([0, 1])
    >>> is_mean_over_examples(nn.CrossEntropyLoss(), targets)
    True
    >>> is_mean_over_examples(lambda o, t: o.mean(), targets)
    False
    >>> is_mean_over_examples(nn.CrossEntropyLoss(ignore_index=1), targets)
    False
    """
    if isinstance(loss, nn.Module):
        weighted = any(True for _ in loss.buffers())
        known = type(loss) in _MEAN_LOSS_CLASSES and getattr(loss, "reduction", "mean") == "mean"
        if weighted or not known:
            return False
    elif not any(loss is function for function in _MEAN_LOSS_FUNCTIONS):
        return False
    ignored = get_ignore_index(loss)
    return not has_target_value(targets, TORCH_IGNORE_INDEX if ignored is None else ignored)


@use_full_precision()
@torch.no_grad()
def padding_is_exact(
    objective: Objective,
    x: Tensor,
    own: LocalParts,
    widths: Sequence[int] = (1, 8),
    examples: IntArray | None = None,
) -> bool:
    """Return whether a padded batch with a mask gives the gradient of its real examples.

    The run's smallest batch is padded to its largest. A model with buffers that change is never
    padded, since such a model may treat its examples differently later in the run.

    Args:
        objective: Model, loss and examples.
        x: The initial shared parameters, [P].
        own: The initial personal parameters and buffers.
        widths: Batch sizes that occur in the run.
        examples: Indices of the examples that may be tried, as many as the largest batch has or
            more; None for all.
    """
    if is_present(own.buffers) or objective.in_context is not None:
        return False
    if objective.task or objective.writes.sequential_reason:
        return False
    adds_ignored = objective.dense is not None and objective.dense.ignored is not None
    if adds_ignored or not is_mean_over_examples(objective.loss, objective.y):
        return False
    candidates = np.arange(len(objective.x)) if examples is None else examples
    num_real = min(widths)
    width = max(widths)
    if num_real == width:
        # No mini-batch is padded, but the chunks of a full gradient may be.
        num_real = max(1, width // 2)
    # Take examples from all clients, because the examples of one client may be alike.
    rows = candidates[np.linspace(0, len(candidates) - 1, width).astype(int)]
    batch = Batch(
        torch.from_numpy(rows).to(x.device),
        torch.arange(width, device=x.device) < num_real,
        key=torch.tensor(_PADDING_SEED, device=x.device) if objective.random.in_train else (),
    )

    def is_gradient_exact(_: int) -> bool:
        generator = torch.Generator().manual_seed(_PADDING_SEED)
        noise = _PERTURBATION * torch.randn(x.shape, generator=generator).to(x)
        full = replace(objective, precision="full")
        unpadded = batch._replace(indices=batch.indices[:num_real], mask=())
        padded = [*leaves(tuple(full.gradient(x + noise, own, batch)))]
        plain = [*leaves(tuple(full.gradient(x + noise, own, unpadded)))]
        finite = all(bool(part.isfinite().all()) for part in plain)
        # The tolerance is not relaxed for low precision: that could hide an effect of the padding.
        return finite and all(map(are_close, padded, plain, strict=False))

    # A smaller batch would prove nothing about a model that reads the size of its batch.
    subject = "that batches of different sizes may be padded; they are not padded"
    return run_check_or_skip_on_oom(subject, is_gradient_exact, fallback=False)
