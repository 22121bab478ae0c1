"""Convert a site's uploads to weighted fixed-point numbers, and their sums back to means."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.flower.secure.masks import Words, check_range, decode, encode
from fedlocal.flower.secure.messages import Shapes
from fedlocal.rounds.cohorts.memory_needs import list_sum_weights
from fedlocal.rounds.messages.formats import SummedMessages
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload
from fedlocal.rounds.server import build_round_info
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.capabilities import ReadsMeanSquare
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.running_sums import RunningSums, drop_proportional_weights
from fedlocal.vectors.trees import Tree, is_absent, is_present, leaves, tree_map, unflatten_like

# Rows of `SecureSumKeysAndWeights.weights`: for the strategy's vectors, and for losses and buffers.
STRATEGY_WEIGHTS_ROW = 0
ROUND_WEIGHTS_ROW = 1
# Count of a client without any target: negligible, unless no client has a target.
NO_TARGETS = 2.0**-40

TWO_WEIGHTINGS_REASON = (
    "the method sums the updates under two weightings, whose difference can reveal a site; give"
    " all clients the same number of local steps, and strategy.weights=uniform"
)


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


def build_secure_aggregation_error(reason: str) -> ConfigError:
    """Return the ConfigError that says why a run cannot use secure aggregation."""
    return ConfigError(f"runtime.secure_aggregation=true is refused: {reason}")


class OnlySum(RunningSums):
    """A stand-in for the K clients' stacked tensors, of which only a weighted mean is known.

    Under secure aggregation, the server's strategy receives this instead of the individual updates.
    It can ask for a sum whose weights are proportional to those of the mean. Other weights raise
    ConfigError.
    """

    def __init__(self, mean: Tensor, weights: Tensor, square: Tree = ()) -> None:
        """Store the result of a secure sum.

        Args:
            mean: The weighted mean of the clients' tensors.
            weights: The clients' weights in that mean, [K].
            square: The weighted mean of the tensors' squared norms; () unless the strategy asks for
                it with `ReadsMeanSquare`.
        """
        self._mean = mean
        self._weights = weights
        self._square = square

    def __len__(self) -> int:
        return len(self._weights)

    @property
    def lengths(self) -> Tensor:  # type: ignore[override]
        if is_absent(self._square):
            raise build_secure_aggregation_error(
                "the method reads the norm of each client's update"
            )
        return self._square.sqrt().expand(len(self))

    def weighted(self, weights: Tensor) -> Tensor:
        if weights.any() and len(drop_proportional_weights([self._weights, weights])) > 1:
            raise build_secure_aggregation_error(TWO_WEIGHTINGS_REASON)
        return self._mean * weights.sum().to(self._mean.dtype)

    def mean(self, dim: int) -> Tensor:
        return self.weighted(torch.full_like(self._weights, 1 / len(self)))


def compute_secure_sum_weights(sim: Simulation, state: RunState, plan: RoundPlan) -> Tensor:
    """Return the unnormalized weights of the K clients in a round's secure sums, [2, K].

    Row 0 weights the model updates and the strategy's other vectors. Row 1 weights the losses and
    module buffers.

    Raises:
        ConfigError: The round leaves a client out, or sums the same vectors under two different
            weightings. Either could reveal a site's update.
    """
    left_out = f"round {plan.round_index + 1} leaves out a client, and every sum must cover all"
    if len(plan.members) < plan.available:
        raise build_secure_aggregation_error(left_out)
    info = build_round_info(sim, state, plan, plan.members, lazy_models=True)
    ids = torch.as_tensor(plan.members, device=sim.start.device)
    weightings = list_sum_weights(sim.strategy, state.server._replace(buffers=()), ids, info)
    # A round with a learning rate of 0 may have weights that are all 0.
    strategy_weights, *others = drop_proportional_weights(
        [one for one in weightings if one.any()]
    ) or [info.weights]
    # An update is about a gradient times the number of steps, which acts as a second weighting.
    _, (inner, correction, *_) = sim.messages.upload.sample
    reported_tensors = [*leaves((inner, correction))]
    has_gradients = reported_tensors or sim.strategy.correction.needs_gradient_exchange
    if others or (has_gradients and np.ptp(plan.steps)):
        raise build_secure_aggregation_error(TWO_WEIGHTINGS_REASON)
    weights = torch.stack([strategy_weights, info.weights])
    if not (weights > 0).all():
        raise build_secure_aggregation_error(left_out)
    return weights


def build_answers_from_means(
    sim: Simulation,
    client_ids: IntArray,
    means: Tree,
    weights: Tensor,
    failed_mask: NDArray[np.bool_],
) -> Answers:
    """Wrap the means from secure aggregation so that the server can treat them as client replies.

    Args:
        sim: The run.
        client_ids: Ids of the round's S clients, [S].
        means: The weighted means over the clients of the model update, its squared norm, the drift
            correction's and local optimizer's tensors, the module buffers and the loss.
        weights: The clients' weights in these means, [2, S]. Row 1 is for the buffers and the loss,
            and row 0 for the rest.
        failed_mask: True for the clients of sites that could not encode and mask their values, [S].
    """
    change, square, *reports, buffers, loss = means
    count = len(client_ids)
    change = OnlySum(change, weights[STRATEGY_WEIGHTS_ROW], square)
    correction, inner = tree_map(lambda t: OnlySum(t, weights[STRATEGY_WEIGHTS_ROW]), (*reports,))
    # `MaskedRounds` counts the bytes.
    message = SummedMessages(change, np.zeros(count, np.int64), torch.from_numpy(~failed_mask))
    buffers = tree_map(lambda t: OnlySum(t, weights[ROUND_WEIGHTS_ROW]), buffers)
    # The sites have already weighted their gradients by their numbers of targets.
    targets = sim.start.new_ones(count) if sim.strategy.sends_gradients else ()
    uploads = Upload(message, inner, correction, loss.expand(count), buffers, targets=targets)
    return Answers(client_ids, client_ids, uploads, sim.start.new_zeros(count, 0))
