"""Choose the weights of a round's sums, and hand the sums to the server in place of the uploads."""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.config.errors import ConfigError
from fedlocal.flower.secure.summands import ROUND_WEIGHTS_ROW, STRATEGY_WEIGHTS_ROW
from fedlocal.rounds.cohorts.memory_needs import list_sum_weights
from fedlocal.rounds.messages.formats import SummedMessages
from fedlocal.rounds.round_info import build_round_info
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import RunningSums, drop_proportional_weights
from fedlocal.vectors.trees import Tree, is_absent, leaves, tree_map

TWO_WEIGHTINGS_REASON = (
    "the method sums the updates under two weightings, whose difference can reveal a site; give"
    " all clients the same number of local steps and the method's default weights"
)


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
