"""Convert a site's uploads to weighted fixed-point numbers, and their sums back to means."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.flower.secure.fixed_point import Words, check_range, decode, encode
from fedlocal.flower.secure.messages import Shapes
from fedlocal.rounds.run_state import Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.capabilities import ReadsMeanSquare
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, is_present, leaves, tree_map, unflatten_like

# Rows of `SecureSumKeysAndWeights.weights`: for the strategy's vectors, and for losses and buffers.
STRATEGY_WEIGHTS_ROW = 0
ROUND_WEIGHTS_ROW = 1
# Count of a client without any target: negligible, unless no client has a target.
NO_TARGETS = 2.0**-40


class FixedPointFormat(NamedTuple):
    """The fixed-point format in which secure aggregation sums one tensor over the clients.

    Attributes:
        shape: Shape of the tensor for one client.
        words: Number of 64-bit words per value.
        weighting: Which of the two sets of client weights applies: `STRATEGY_WEIGHTS_ROW` for the
            strategy's vectors, or `ROUND_WEIGHTS_ROW` for losses, buffers and full gradients.
    """

    shape: torch.Size
    words: int
    weighting: int


@dataclass(frozen=True)
class MaskedSumLayout:
    """Converts client tensors to fixed-point arrays for secure aggregation, and sums to means.

    A site sends one array per tensor, and two more. The first holds the total aggregation weights
    of its clients, by whose sums the server divides. The second is zero, so its sum over all sites
    shows whether the masks have canceled.

    Attributes:
        sample: A tree with the structure of one client's tensors.
        parts: The format of each of its tensors.
    """

    sample: Tree
    parts: Sequence[FixedPointFormat]

    @property
    def shapes(self) -> Shapes:
        """Shape of each array of fixed-point numbers."""
        return [*((part.words, part.shape.numel()) for part in self.parts), (2, 2), (2, 1)]

    def encode(self, rows: Tree, weights: FloatArray, targets: Tree = ()) -> list[Words]:
        """Return the weighted sums over a site's n clients as fixed-point arrays.

        Args:
            rows: The clients' stacked tensors, each [n, ...].
            weights: The clients' aggregation weights, [2, n].
            targets: The clients' numbers of targets, [n], if gradients are weighted by these too.

        Raises:
            OverflowError: A number is not finite, or too large.
        """
        counts = np.ones(weights.shape[1])
        if is_present(targets):
            counts = np.maximum(_to_flat_float64(targets), NO_TARGETS)
        check_range(counts, 2)
        numbers = []
        for part, tensor in zip(self.parts, leaves(rows), strict=True):
            total = np.zeros(part.shape.numel())
            for row, count, weight in zip(tensor, counts, weights[part.weighting], strict=True):
                # All weights add up to 1, so the sum over all sites is in range too.
                check_range(values := count * _to_flat_float64(row), part.words)
                total += np.multiply(values, weight, out=values)
            numbers.append(encode(total, part.words))
        return [*numbers, encode(weights @ counts, 2), encode(np.zeros(1), 2)]

    def decode_means(self, sums: Sequence[Words], start: Tensor) -> Tree:
        """Decode the sums over all sites to weighted means, in the dtype and device of `start`."""
        totals = decode(sums[-2])
        means = (
            torch.from_numpy(decode(numbers) / totals[part.weighting]).reshape(part.shape)
            for part, numbers in zip(self.parts, sums[:-2], strict=True)
        )
        return unflatten_like(
            self.sample, (mean.to(start.dtype).to(start.device) for mean in means)
        )

    def build_constant_tree(self, value: float, start: Tensor) -> Tree:
        """Return a tree shaped like `sample`, full of `value`, in `start`'s dtype and device."""
        return tree_map(lambda one: start.new_full((), value).expand(one.shape), self.sample)


def select_tensors_to_sum(sim: Simulation, upload: Upload) -> Tree:
    """Return the tensors of a client's upload that secure aggregation sums.

    Returns:
        In the order of `build_upload_sum_layout`: the model update, its squared norm (() unless the
        aggregation needs it), the tensors that the drift correction and the local optimizer send to
        the server, the model's buffers, and the loss.
    """
    (change,) = leaves(upload.message)
    square = l2_norm(change).square() if _needs_squared_norm(sim) else ()
    return change, square, upload.correction, upload.inner, upload.buffers, upload.loss


def build_upload_sum_layout(sim: Simulation) -> MaskedSumLayout:
    """Return the fixed-point layout in which secure aggregation sums the clients' uploads."""
    _, (inner, correction, buffers, *_) = sim.messages.upload.sample
    # Optimizers divide by gradients and by the roots of their states, and variances and losses may
    # be huge. Only differences of float32 parameters are precise enough in one word.
    words = 2 if sim.start.dtype == torch.float64 or sim.strategy.sends_gradients else 1
    return _build_sum_layout(
        (sim.start, words, STRATEGY_WEIGHTS_ROW),
        (sim.start.new_zeros(()) if _needs_squared_norm(sim) else (), 2, STRATEGY_WEIGHTS_ROW),
        (correction, 2, STRATEGY_WEIGHTS_ROW),
        (inner, 2, STRATEGY_WEIGHTS_ROW),
        (buffers, 2, ROUND_WEIGHTS_ROW),
        (sim.start.new_zeros(()), 2, ROUND_WEIGHTS_ROW),
    )


def build_gradient_sum_layout(sim: Simulation) -> MaskedSumLayout:
    """Return the fixed-point layout in which secure aggregation sums full-batch gradients."""
    return _build_sum_layout((sim.start, 2, ROUND_WEIGHTS_ROW))


def _needs_squared_norm(sim: Simulation) -> bool:
    """Return whether the aggregation rule needs the mean squared norm of the clients' updates."""
    return find_method_owner_with_mixin(sim.strategy.mixing, "mix", ReadsMeanSquare) is not None


def _build_sum_layout(*tensor_groups: tuple[Tree, int, int]) -> MaskedSumLayout:
    """Build the fixed-point layout for summing several groups of tensors by secure aggregation.

    Each field is a triple: a tree of tensors that gives the shapes, the number of 64-bit words per
    value, and the index of the set of client weights that applies to the group.
    """
    parts = [
        FixedPointFormat(one.shape, words, row)
        for tree, words, row in tensor_groups
        for one in leaves(tree)
    ]
    return MaskedSumLayout(tuple(tree for tree, _, _ in tensor_groups), parts)


def _to_flat_float64(tensor: Tensor) -> FloatArray:
    return tensor.detach().cpu().double().numpy().reshape(-1)
