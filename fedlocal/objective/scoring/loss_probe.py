"""Evaluate a loss on synthetic outputs, to learn which kind of output it expects.

On a GPU, an invalid label or probability ends the process. Callers therefore pass only target
values that the data have, and outputs outside [0, 1] only to a loss that takes no probabilities.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from math import isclose, isfinite, nan

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import TRIAL_SEED, copy_model_sharing_frozen
from fedlocal.objective.checks.trial_memory import suppress_errors_except_oom
from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.objective.scoring.shapes import remove_axis
from fedlocal.objective.widening import call_in_at_least_float32
from fedlocal.utils.run_warnings import suppress_warnings
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trial_noise import draw_probe_noise

# Examples in a probe, unless the output of one has more than `_LARGE_OUTPUT_SIZE` elements.
_EXAMPLES = 8
_LARGE_OUTPUT_SIZE = 1 << 18


class LossProbe:
    """Evaluates a loss on synthetic outputs and targets that are shaped like a real batch.

    The results reveal, for example, whether the loss expects logits and which targets it ignores.

    Attributes:
        output_shape: Shape of the synthetic outputs, with an even number of examples.
        target_shape: Shape of the synthetic targets.
    """

    def __init__(self, loss: Callable[..., Tensor], output: Tensor, targets: Tensor) -> None:
        """Take shapes, dtypes and the device from a real batch."""
        count = _EXAMPLES if output[:1].numel() <= _LARGE_OUTPUT_SIZE else 2
        self.output_shape = (count, *output.shape[1:])
        self.target_shape = (count, *targets.shape[1:])
        self._loss = loss
        self._output = output
        self._targets = targets

    @torch.no_grad()
    def compute(self, output: Tensor, targets: Tensor) -> float:
        """Return the loss; NaN if it fails, so that every comparison with the result is false."""
        output = output.to(self._output, copy=True).reshape(-1, *self.output_shape[1:])
        targets = targets.to(self._targets, copy=True).reshape(-1, *self.target_shape[1:])
        with (
            suppress_errors_except_oom(),
            suppress_warnings(),
            use_global_seed(TRIAL_SEED),
            use_seeded_global_generators(torch.tensor(TRIAL_SEED, device="cpu"), output.device),
        ):
            return float(
                call_in_at_least_float32(
                    self._copy_loss(), output.contiguous(), targets.contiguous()
                )
            )
        return nan

    def _copy_loss(self) -> Callable[..., Tensor]:
        """Return a copy of the loss, which may keep statistics of the batches that it gets."""
        with suppress(Exception):
            if isinstance(self._loss, nn.Module):
                return copy_model_sharing_frozen(self._loss)
            return deepcopy(self._loss)
        return self._loss

    def compute_alternating(
        self, scores: tuple[float, float], labels: tuple[float, float]
    ) -> float:
        """Return the loss of a batch in which two labels alternate, each with its score.

        They alternate along every axis, since a Dice loss is flat on an image without a positive.
        """
        places = torch.zeros((), dtype=torch.int64, device="cpu")
        for size in self.target_shape:
            places = places[..., None] + torch.arange(size, device="cpu")
        is_first = places % 2 == 0
        return self.compute(torch.where(is_first, *scores), torch.where(is_first, *labels))

    def draw_output(self, seed: int = 0) -> Tensor:
        """Return reproducible random outputs between 0.1 and 0.5."""
        generator = torch.Generator().manual_seed(TRIAL_SEED + seed)
        like = torch.empty(self.output_shape, device="cpu")
        # With few digits, sums are exact in bfloat16.
        return (
            draw_probe_noise(like, generator, is_uniform=True).mul_(12).round_().add_(20).div_(64)
        )

    def draw_labels(self, classes: Tensor, axis: int) -> Tensor:
        """Return labels among these classes, in the output's shape without its class axis."""
        generator = torch.Generator().manual_seed(TRIAL_SEED)
        shape = remove_axis(self.output_shape, axis)
        return classes[torch.randint(len(classes), shape, generator=generator, device="cpu")].long()

    def encode_labels(self, labels: Tensor, axis: int, certainty: float = 1.0) -> Tensor:
        """Return smoothed one-hot outputs that give each label the probability `certainty`."""
        rest = (1 - certainty) / (self.output_shape[axis] - 1)
        output = torch.full(self.output_shape, rest, device="cpu")
        return output.scatter_(axis, labels.unsqueeze(axis), certainty)

    def is_target_ignored(
        self,
        value: float,
        other: float,
        output: Tensor,
        tried: list[Tensor],
        axis: int | None = None,
    ) -> bool:
        """Return whether the loss ignores the outputs wherever the target equals `value`.

        The value fills the end of half of the examples, as padding would.

        Args:
            value: The target value.
            other: The value of all other targets.
            output: The outputs at those other targets.
            tried: Alternative outputs for the positions whose target is `value`.
            axis: The class axis; None for one output per target.
        """
        targets = torch.full(self.target_shape, other, dtype=torch.float64, device="cpu")
        rows = targets if targets.dim() > 1 else targets[:, None]
        rows[len(rows) // 2 :, ..., rows.shape[-1] // 2 :] = value
        shape = [1 if at == axis else size for at, size in enumerate(self.output_shape)]
        is_tried = (targets == value).view(shape)
        losses = [self.compute(torch.where(is_tried, one, output), targets) for one in tried]
        return all(isfinite(loss) and loss == losses[0] for loss in losses)

    def applies_softmax(self, targets: Tensor, axis: int) -> bool:
        """Return whether the loss depends only on the differences of outputs along an axis."""
        output = self.draw_output()
        shifts = self.draw_output(seed=1).narrow(axis, 0, 1)
        loss = self.compute(output, targets)
        if are_losses_equal(loss, self.compute(2 * output, targets)):
            return False
        return are_losses_equal(loss, self.compute(output + shifts, targets))


def are_losses_equal(first: float, second: float) -> bool:
    """Return whether two losses are finite, and equal up to rounding."""
    return isfinite(first) and isclose(first, second, rel_tol=1e-5)


def is_loss_lower(loss: float, reference_loss: float) -> bool:
    """Return whether `loss` is below `reference_loss` by more than a rounding error."""
    return loss < reference_loss and not are_losses_equal(loss, reference_loss)
