"""The observations from which a run infers what its outputs mean: shapes, ranges and its loss.

`LossProbe` evaluates the loss on synthetic outputs. On a GPU, an invalid label or probability ends
the process. Callers therefore pass only target values that the data have, and outputs outside
[0, 1] only to a loss that takes no probabilities.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from math import isclose, isfinite, nan, prod

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import TRIAL_SEED, suppress_errors_except_oom
from fedlocal.objective.network.model import copy_model_sharing_frozen
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.utils.run_warnings import suppress_warnings
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.trial_noise import draw_probe_noise

# Steps by which all trained parameters are moved. The small ones keep a deep network finite.
_PERTURBATION_STEPS = (2.0, -2.0, 0.05, -0.05)
# A model may add a small number to its probabilities.
_TOLERANCE = 1e-3
_TOLERANCE_OF_16_BITS = 0.02
# Number of the smallest, and of the largest, target values that are tried as ignored values.
_EXTREMES = 3

# Examples in a probe, unless the output of one has more than `_LARGE_OUTPUT_SIZE` elements.
_EXAMPLES = 8
_LARGE_OUTPUT_SIZE = 1 << 18

Shape = tuple[int, ...]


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
    left out. `model` is a copy, whose trained parameters are changed, and `compute_output` calls it
    on the batch.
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
            loss = self._copy_loss()
            return float(call_in_at_least_float32(loss, output.contiguous(), targets.contiguous()))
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
        noise = draw_probe_noise(like, generator, is_uniform=True)
        # With few digits, sums are exact in bfloat16.
        return noise.mul_(12).round_().add_(20).div_(64)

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


def has_one_output_per_target(output_shape: Shape, target_shape: Shape) -> bool:
    """Return whether two shapes give exactly one output value for each target value.

    The shapes may differ by axes of size 1, and either may be flattened to [batch, values].

    >>> has_one_output_per_target((8, 1, 4, 5), (8, 4, 5))
    True
    >>> has_one_output_per_target((8, 5, 4), (8, 4, 5))
    False
    """
    if output_shape[:1] != target_shape[:1] or prod(output_shape) != prod(target_shape):
        return False
    if 2 in (len(output_shape), len(target_shape)):
        return True
    return _squeeze_example_shape(output_shape) == _squeeze_example_shape(target_shape)


def find_candidate_class_axes(output_shape: Shape, target_shape: Shape) -> list[int]:
    """Return the axes of the output that may hold the classes, for labels or one-hot targets.

    >>> find_candidate_class_axes((8, 5, 90), (8, 5)), find_candidate_class_axes((8, 3, 3), (8, 3))
    ([2], [1, 2])
    """
    if len(output_shape) < 2 or output_shape[:1] != target_shape[:1]:
        return []
    axes = [axis for axis in sorted({1, len(output_shape) - 1}) if output_shape[axis] > 1]
    if output_shape == target_shape:
        return axes
    labels = _squeeze_example_shape(target_shape)
    return [one for one in axes if _squeeze_example_shape(remove_axis(output_shape, one)) == labels]


def remove_axis(shape: Shape, axis: int) -> Shape:
    """Return a shape without one of its axes."""
    return (*shape[:axis], *shape[axis + 1 :])


def _squeeze_example_shape(shape: Shape) -> Shape:
    """Return a shape without its batch axis and without axes of size 1."""
    return tuple(size for size in shape[1:] if size != 1)
