"""Check that each output of a model depends on its own input only, for any batch size.

If this holds, an evaluation processes a dataset in batches. Otherwise it processes the whole
dataset at once: an output that depends on the rest of its batch is well defined only then.
"""

from collections.abc import Callable
from math import isfinite

import torch
from torch import Tensor, nn

from fedlocal.objective.precision import comparable
from fedlocal.vectors.trial_noise import draw_noise

# Number of examples whose outputs are compared, and the batch sizes at which they are computed.
SMALL_BATCH = 8
WIDTHS = (1, SMALL_BATCH, 128)
# Largest size of a batch of inputs, and of its outputs.
MAX_BYTES = 16 << 20
MAX_OUTPUT_BYTES = 256 << 20
KEY = 20_261_129


@comparable()
@torch.no_grad()
def is_rowwise(
    model: nn.Module, inputs: Tensor, call: Callable[[Tensor], Tensor] | None = None
) -> bool:
    """Return whether outputs are independent of the batch, at randomly perturbed parameters.

    Args:
        model: The model in eval mode; its trained parameters are changed.
        inputs: Examples, [n, ...]; only the first 128 are used.
        call: Runs the model on some inputs. If it is given, only a small batch and its halves run.
    """
    generator = torch.Generator().manual_seed(KEY)
    for p in model.parameters():
        if p.requires_grad:
            p += draw_noise(p, generator).mul_(0.1)
    few = inputs[:SMALL_BATCH]
    widths = [w for w in WIDTHS if w <= SMALL_BATCH or inputs[:w].nbytes <= MAX_BYTES]
    call, widths = (model, widths) if call is None else (call, [SMALL_BATCH])
    try:
        halves = few.split(max(1, len(few) // 2))
        apart = torch.cat([call(part.clone()) for part in halves])
        fitting = max(SMALL_BATCH, MAX_OUTPUT_BYTES // max(1, apart[:1].nbytes))
        widths = [min(width, fitting) for width in widths]
        together = [call(inputs[:width].clone())[: len(few)] for width in widths]
    except (RuntimeError, ValueError, IndexError):
        # A batch of another size fails, or its output has another number of dimensions.
        return False
    return all(are_close(apart[: len(outputs)], outputs) for outputs in together)


def are_close(a: Tensor, b: Tensor) -> bool:
    """Return whether two computations of one tensor differ by rounding only."""
    if a.shape != b.shape or a.dtype != b.dtype:
        return False
    scale = float(b.abs().max()) if b.numel() else 0.0
    if not isfinite(scale):
        return True
    whole = not (b.is_floating_point() or b.is_complex())
    allowed = 0.0 if whole else torch.finfo(b.dtype).eps ** 0.5 * scale
    return bool(((a - b).abs() <= allowed).all())
