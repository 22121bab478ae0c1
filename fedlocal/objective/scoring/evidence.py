"""The observations from which a run infers what its outputs and targets mean."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import KEY
from fedlocal.objective.scoring.loss_probe import LossProbe
from fedlocal.vectors.trial_noise import draw_noise

# Steps by which all trained parameters are moved. The small ones keep a deep network finite.
_STEPS = (2.0, -2.0, 0.05, -0.05)
# Allows for probabilities in bfloat16.
_SUM_TOLERANCE = 0.02
# A model may add a small number to its probabilities.
_RANGE_TOLERANCE = 1e-3
# Number of the smallest, and of the largest, target values that are tried as ignored values.
_EXTREMES = 3


@dataclass(frozen=True, eq=False)
class Evidence:
    """A batch with its loss, and facts about the model and the data.

    Attributes:
        output: The model's output on the batch.
        targets: The targets of the batch.
        loss: The run's loss.
        is_bounded: Whether the model's outputs are known to stay in [0, 1].
        read_targets: Returns targets from all sets; most runs never need them.
    """

    output: Tensor
    targets: Tensor
    loss: Callable[..., Tensor]
    is_bounded: bool
    read_targets: Callable[[], list[Tensor]]

    @cached_property
    def probe(self) -> LossProbe:
        """Tries the loss on made-up batches of this form."""
        return LossProbe(self.loss, self.output, self.targets)

    @cached_property
    def samples(self) -> list[Tensor]:
        """The result of `read_targets`."""
        return self.read_targets()

    @cached_property
    def _histogram(self) -> tuple[Tensor, Tensor]:
        values = torch.cat([sample.cpu().flatten().double() for sample in self.samples])
        return values[values.isfinite()].unique(return_counts=True)

    @property
    def values(self) -> Tensor:
        """The distinct finite target values, in ascending order."""
        return self._histogram[0]

    @cached_property
    def special_values(self) -> list[int]:
        """The whole numbers that may mark a missing target: extreme ones, and the most frequent."""
        values, counts = self._histogram
        if not len(values):
            return []
        chosen = torch.cat([values[counts.argmax()][None], values[:_EXTREMES], values[-_EXTREMES:]])
        return [*dict.fromkeys(int(value) for value in chosen.tolist() if value.is_integer())]

    def is_normalized(self, axis: int) -> bool:
        """Return whether the outputs are probabilities or log-probabilities along an axis."""
        return sums_to_one(self.output if self.is_bounded else self.output.exp(), axis)


def sums_to_one(values: Tensor, axis: int) -> bool:
    """Return whether all sums along an axis are 1, up to rounding."""
    return bool(((values.sum(axis) - 1).abs() < _SUM_TOLERANCE).all())


def are_whole(values: Tensor) -> bool:
    """Return whether no finite value has a fractional part."""
    return not values.is_floating_point() or not bool((values.frac().abs() > 0).any())


def is_in_unit_range(values: Tensor) -> bool:
    """Return whether the values are real, and none is outside [0, 1]."""
    if values.is_complex():
        return False
    return not bool((values < -_RANGE_TOLERANCE).any() or (values > 1 + _RANGE_TOLERANCE).any())


@torch.no_grad()
def has_bounded_outputs(model: nn.Module, output: Tensor, compute: Callable[[], Tensor]) -> bool:
    """Return whether the outputs stay in [0, 1] when the trained parameters move.

    The small logits of an untrained model often lie in that range by chance.

    Args:
        model: A copy of the model; its trained parameters are changed.
        output: The model's output on a batch.
        compute: Computes that output again.
    """
    if not is_in_unit_range(output) or output.isnan().all():
        return False
    position = 0.0
    for step in _STEPS:
        generator = torch.Generator().manual_seed(KEY)
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter += draw_noise(parameter, generator).sgn_().mul_(step - position)
        position = step
        try:
            moved = compute()
        except Exception:  # A model may refuse such parameters in any way.
            continue
        if not is_in_unit_range(moved):
            return False
    return True
