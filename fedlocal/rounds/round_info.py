"""Build the `Round` that components receive: a cohort's weights, steps and learning rates."""

from math import fsum
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.run_state import RoundPlan, RunState, Upload, select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Round, Timing
from fedlocal.slots.correction.chain import compute_effective_correction_lrs, is_example_weighted
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import Tree, is_absent


class _LazyRound(Round):
    """A `Round` that builds its field `read`, the models that the clients received, on access.

    This saves a tensor with one model per client if no strategy component reads it.
    """

    __slots__ = ()

    @property
    def read(self) -> Tensor:  # type: ignore[override]
        return self[Round._fields.index("read")][:]  # type: ignore[index]


def build_round_info(
    sim: RoundSetup,
    state: RunState,
    plan: RoundPlan,
    members: IntArray,
    chosen_model_indices: Tree = (),
    lazy_models: bool = False,
) -> Round:
    """Build the `Round` that tells server components the clients' weights, steps and learning rate.

    Args:
        sim: The run.
        state: State of the run before the round.
        plan: Plan of the round.
        members: Ids of the clients whose updates are aggregated, [S].
        chosen_model_indices: Index of the global model that each client has chosen, [S]; () unless
            clients choose among several models.
        lazy_models: Whether to stack the models that the clients received only on access. Set it in
            rounds that sum the updates instead of stacking them.
    """
    like = sim.start
    # Only steps of the shared parameters count.
    personal_steps = sim.personal_steps
    shared_steps = plan.steps_of(members) - personal_steps
    steps = torch.from_numpy(shared_steps.astype(np.float64))
    lrs = sim.compute_learning_rates(plan)[personal_steps:]
    effective_lrs = compute_effective_correction_lrs(
        sim.strategy.inner, sim.strategy.correction, torch.tensor(lrs)
    )
    weights, scale = _compute_aggregation_weights(sim, plan, members, steps)

    def to_run_tensor(value: Any) -> Tensor:
        # With a dtype: a Python number would be rounded to float32 first.
        return torch.as_tensor(value, dtype=like.dtype).to(like.device)

    rows = (
        torch.as_tensor(members, device=like.device)
        if is_absent(chosen_model_indices)
        else chosen_model_indices
    )
    start_models = build_start_models(
        sim, state.server.anchor, rows, members, round_index=plan.round_index, lazy=lazy_models
    )
    round_class = _LazyRound if isinstance(start_models, LazyRows) else Round
    return round_class(
        round_index=plan.round_index,
        read=start_models,
        weights=to_run_tensor(weights),
        fraction=_compute_cohort_fraction(sim, members),
        lr=to_run_tensor(average_learning_rates(lrs)),
        steps=to_run_tensor(steps),
        step_sums=to_run_tensor(torch.cumsum(effective_lrs, 0)[torch.from_numpy(shared_steps - 1)]),
        seed=sim.server_seed if isinstance(sim, Simulation) else sim.seed,
        scale=scale,
        staleness=like.new_full((len(members),), get_round_staleness(sim)),
        batch_sizes=to_run_tensor(sim.widths[members]),
    )


def _compute_aggregation_weights(
    sim: RoundSetup, plan: RoundPlan, members: IntArray, steps: Tensor
) -> tuple[Tensor, float]:
    """Return the weights [S] of the clients `members`, and a factor for their aggregated update.

    Usually the aggregation rule derives the weights from the clients' example counts and numbers of
    local `steps`, and the factor is 1. If the sampler reports its probabilities, the weights are
    the normalized importance weights `plan.factors`, and the factor is the sum of `plan.factors`.
    """
    counts = torch.as_tensor(sim.weight_counts[members])
    weights = sim.strategy.mixing.weigh(counts, steps)
    if len(plan.factors) == 0:
        return weights, 1.0
    factors = torch.as_tensor(plan.factors[np.isin(plan.invited, members)])
    return factors / factors.sum(), float(plan.factors.sum())


def _compute_cohort_fraction(sim: RoundSetup, members: IntArray) -> float:
    """Return the fraction of all clients that the clients `members` make up.

    If the strategy's gradient correction weights clients by their examples, return their fraction
    of all examples instead.
    """
    if is_example_weighted(sim.strategy.correction):
        return float(sim.weight_counts[members].sum() / sim.weight_counts.sum())
    return len(members) / len(sim.clients)


def reweight_by_target_counts(sim: RoundSetup, info: Round, uploads: Upload) -> Round:
    """Return `info` with each client's weight scaled by its number of targets, and renormalized.

    Targets are the labels or tokens behind an uploaded gradient, so the gradients are averaged as
    in one combined batch. The result also has the run's gradient clipping norm and a `scale` of 1.
    If the uploads carry no target counts, as with model updates, `info` is returned unchanged.
    """
    if is_absent(uploads.targets):
        return info
    assert isinstance(sim, Simulation), "only its clients send gradients"
    shares = info.weights * uploads.targets
    weights = torch.where(shares.sum() > 0, shares / shares.sum(), info.weights)
    return info._replace(weights=weights, scale=1.0, clip_norm=sim.objective.clip_norm)


def compute_mean_lr(sim: RoundSetup, plan: RoundPlan) -> float:
    """Return the clients' learning rate, averaged over the local steps of the planned round.

    Initial steps that train only personal parameters are left out.
    """
    return average_learning_rates(sim.compute_learning_rates(plan)[sim.personal_steps :])


def average_learning_rates(rates: FloatArray) -> float:
    """Return the mean of the learning rates, without rounding error if they are all equal."""
    return float(rates[0]) if (rates == rates[0]).all() else fsum(rates) / len(rates)


def get_round_staleness(sim: RoundSetup) -> int:
    """Return the staleness of a synchronous round: 1 with overlapped communication, else 0."""
    return int(sim.strategy.timing is Timing.OVERLAPPED)


def build_start_models(
    sim: RoundSetup,
    global_models: Tensor,
    model_indices: Tensor,
    members: IntArray,
    round_index: int,
    lazy: bool,
) -> Tensor:
    """Return the models from which S clients begin their local steps, [S, P].

    Each is the global model that the client receives, unless the strategy's rule for adapters
    modifies it.

    Args:
        sim: The run.
        global_models: The server's global models, [A, P].
        model_indices: Row of `global_models` that each client receives, [S].
        members: Ids of the clients, [S].
        round_index: Index of the round.
        lazy: Whether to return `LazyRows`, which builds rows on access, if there are several global
            models.
    """

    def build_rows(places: IntArray | slice) -> Tensor:
        return sim.compute_start_models(
            select_global_models(global_models, model_indices[places]), members[places], round_index
        )

    if lazy and len(global_models) > 1:
        return cast(Tensor, LazyRows(np.arange(len(members)), build_rows))
    return build_rows(slice(None))
