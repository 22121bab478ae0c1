"""The observations from which a run infers what its outputs and targets mean."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import TRIAL_SEED
from fedlocal.objective.checks.trial_memory import suppress_errors_except_oom
from fedlocal.objective.scoring.loss_probe import LossProbe
from fedlocal.vectors.trial_noise import draw_probe_noise

# Steps by which all trained parameters are moved. The small ones keep a deep network finite.
_PERTURBATION_STEPS = (2.0, -2.0, 0.05, -0.05)
# A model may add a small number to its probabilities.
_TOLERANCE = 1e-3
_TOLERANCE_OF_16_BITS = 0.02
# Number of the smallest, and of the largest, target values that are tried as ignored values.
_EXTREMES = 3


@dataclass(frozen=True, eq=False)
class ScoringEvidence:
    """A sample batch and the loss, from which the task type and the kind of outputs are inferred.

    Attributes:
        output: The model's output on the batch.
        targets: The targets of the batch.
        loss: The run's loss.
        compute_perturbed: Returns the model's outputs on the batch under several random changes of
            its parameters; [] if the model is not available.
        read_targets: Reads targets from all of the run's datasets. It is called lazily, since most
            runs never need them.
    """

    output: Tensor
    targets: Tensor
    loss: Callable[..., Tensor]
    compute_perturbed: Callable[[], list[Tensor]]
    read_targets: Callable[[], list[Tensor]]

    @cached_property
    def probe(self) -> LossProbe:
        """The probe that evaluates the loss on synthetic batches of this shape."""
        return LossProbe(self.loss, self.output, self.targets)

    @cached_property
    def target_samples(self) -> list[Tensor]:
        """Targets from all datasets, read on first access."""
        return self.read_targets()

    @cached_property
    def _histogram(self) -> tuple[Tensor, Tensor]:
        """The distinct finite target values, and the count of each."""
        values = torch.cat([sample.cpu().flatten().double() for sample in self.target_samples])
        return values[values.isfinite()].unique(return_counts=True)

    @property
    def values(self) -> Tensor:
        """The distinct finite target values, in ascending order."""
        return self._histogram[0]

    @cached_property
    def ignore_index_candidates(self) -> list[int]:
        """The whole numbers that may mark a missing target: extreme ones, and the most frequent."""
        values, counts = self._histogram
        if not len(values):
            return []
        chosen = torch.cat([values[counts.argmax()][None], values[:_EXTREMES], values[-_EXTREMES:]])
        return [*dict.fromkeys(int(value) for value in chosen.tolist() if value.is_integer())]

    @cached_property
    def _perturbed_outputs(self) -> list[Tensor]:
        """The outputs at perturbed parameters."""
        return self.compute_perturbed()

    @cached_property
    def is_bounded(self) -> bool:
        """True if the outputs are known to stay in [0, 1]."""
        return is_in_unit_range(self.output) and are_outputs_in_unit_range(self._perturbed_outputs)

    def is_normalized(self, axis: int) -> bool:
        """Return whether the outputs stay probabilities or log-probabilities along an axis."""

        def has_unit_sums(output: Tensor) -> bool:
            return sums_to_one(output if self.is_bounded else output.exp(), axis)

        return has_unit_sums(self.output) and all(map(has_unit_sums, self._perturbed_outputs))


def sums_to_one(values: Tensor, axis: int) -> bool:
    """Return whether all sums along an axis are 1, up to rounding."""
    tolerance = _TOLERANCE_OF_16_BITS if values.itemsize < 4 else _TOLERANCE
    return bool(((values.sum(axis) - 1).abs() < tolerance).all())


def are_outputs_in_unit_range(outputs: list[Tensor]) -> bool:
    """Return whether there is at least one output, and all outputs lie in [0, 1]."""
    return bool(outputs) and all(map(is_in_unit_range, outputs))


def has_integer_values(values: Tensor) -> bool:
    """Return whether no finite value has a fractional part."""
    return not values.is_floating_point() or not bool((values.frac().abs() > 0).any())


def is_in_unit_range(values: Tensor) -> bool:
    """Return whether the values are real, and none is outside [0, 1]."""
    if values.is_complex():
        return False
    return not bool((values < -_TOLERANCE).any() or (values > 1 + _TOLERANCE).any())


@torch.no_grad()
def compute_perturbed_outputs(
    model: nn.Module, compute_output: Callable[[], Tensor]
) -> list[Tensor]:
    """Return a model's outputs on one batch under several random changes of its parameters.

    They show whether the outputs are probabilities by construction: by chance, the logits of an
    untrained model often lie in [0, 1], and two sigmoids sum to 1. Calls that fail or give NaN are
    left out.

    Args:
        model: A copy of the model; its trained parameters are changed.
        compute_output: Computes the model's output on the batch.
    """
    outputs = []
    position = 0.0
    for step in _PERTURBATION_STEPS:
        generator = torch.Generator().manual_seed(TRIAL_SEED)
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter += draw_probe_noise(parameter, generator).sgn_().mul_(step - position)
        position = step
        # A model may refuse such parameters in any way.
        with suppress_errors_except_oom():
            outputs.append(compute_output().clone())
    return [output for output in outputs if not output.isnan().any()]
