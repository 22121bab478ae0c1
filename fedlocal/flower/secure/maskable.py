"""Refuse secure aggregation for runs that need more than sums over all clients."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.flower.protocol.roster import MIN_MASKED_SITES
from fedlocal.flower.secure.messages import explain_unsupported_batch_order
from fedlocal.flower.secure.summands import (
    ROUND_WEIGHTS_ROW,
    OnlySum,
    build_answers_from_means,
    build_secure_aggregation_error,
    build_upload_sum_layout,
    compute_secure_sum_weights,
)
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.evaluations.evaluated_model import has_per_client_models
from fedlocal.rounds.extensions.availability import AvailabilityFilter, Failures
from fedlocal.rounds.extensions.deadline import QuorumCutoff, get_deadline
from fedlocal.rounds.extensions.guard import get_guard
from fedlocal.rounds.messages.formats import draw_compression_randomness
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.server import build_received_updates, run_server_round
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.rounds.synchronous import plan_round
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import ReadsClippedSum
from fedlocal.slots.compress import Identity
from fedlocal.slots.sampling import UniformSampling
from fedlocal.vectors.rng import Purpose

_PARTIAL_SUM_REASON = "two sums over different sites can reveal a site's update"

# An optimizer that reads the magnitudes of gradients shows it within this many steps.
_PROBED_STEPS = 2
# Relative difference of two updates that Adam's eps may cause.
_TOLERANCE = 0.02


def check_supports_secure_aggregation(sim: Simulation) -> None:
    """Raise ConfigError, with the reason, if the run cannot use secure aggregation."""
    for reason in _find_secure_aggregation_conflicts(sim):
        raise build_secure_aggregation_error(
            f"{reason}. docs/deploy/site-rules.md lists the supported methods"
        )
    _check_server_needs_only_sum(sim)


def check_site_count(sim: Simulation, num_sites: int, min_nodes: int | None) -> None:
    """Raise ConfigError unless a run's number of sites is valid for secure aggregation.

    There must be at least three sites, each with a client. `min_nodes`, the number of replies that
    a round needs, must be None or cover all sites.
    """
    if num_sites < MIN_MASKED_SITES:
        raise build_secure_aggregation_error(
            f"it needs at least {MIN_MASKED_SITES} sites, got {num_sites}; on Flower's engine, give"
            f" runtime.supernodes={MIN_MASKED_SITES}"
        )
    if len(sim.clients) < num_sites:
        raise build_secure_aggregation_error(
            f"each of the {num_sites} sites needs a client, got K={len(sim.clients)}"
        )
    if min_nodes is not None and min_nodes < num_sites:
        raise build_secure_aggregation_error(
            f"runtime.min_nodes={min_nodes} can leave sites out, and {_PARTIAL_SUM_REASON}"
        )


def _find_secure_aggregation_conflicts(sim: Simulation) -> Iterator[str]:
    """Yield each reason why the run's settings rule out secure aggregation."""
    strategy = sim.strategy
    mixing = f"mixing={type(sim.strategy.mixing).__name__}"
    if strategy.timing is Timing.ASYNCHRONOUS:
        yield "an asynchronous method applies each client's update separately"
    if isinstance(sim.batch_size, tuple):
        yield "a site with a small batch_size can stand out in a sum; give one batch_size for all"
    if sim.batch_order != "round":
        yield explain_unsupported_batch_order(sim.batch_order)
    if sim.messages.num_shared_models != 1:
        yield f"{mixing} keeps a model for each client, cluster or region, and not one for all"
    if isinstance(strategy.mixing, ReadsClippedSum):
        yield "the server clips each client's update; for differential privacy use privacy=example"
    if readers := list_individual_update_readers(sim):
        yield f"{readers[0]} reads each client's update"
    if type(strategy.uplink) is not Identity:
        yield f"uplink={type(strategy.uplink).__name__} compresses updates, but masks are dense"
    if sim.strategy.mixing.reads_losses:
        yield f"{mixing} reads each client's loss"
    if has_per_client_models(sim):
        yield "the evaluation reads each client's model"
    if get_guard(sim).factor is not None:
        yield "guard.factor reads the norm of each client's update"
    partial = {
        f"participation={sim.participation:g}": sim.participation < 1,
        "sampling": type(strategy.sampling) is not UniformSampling,
        "faults": sim.find(Failures),
        "availability": sim.find(AvailabilityFilter),
        "deadline": get_deadline(sim).seconds,
        "a quorum": sim.find(QuorumCutoff),
    }
    for setting in filter(partial.get, partial):
        yield f"{setting} can leave clients out, and {_PARTIAL_SUM_REASON}"


def _check_server_needs_only_sum(sim: Simulation) -> None:
    """Test on dummy data that the server's aggregation works with only the sum of the updates.

    Raises:
        ConfigError: The strategy needs more than that sum, which is all that secure aggregation
            reveals.
    """
    state = init_run_state(sim)
    strategy = sim.strategy
    start = sim.start
    plan = plan_round(sim, state)
    weights = compute_secure_sum_weights(sim, state, plan)
    server = state.server
    if strategy.correction.needs_gradient_exchange:
        gradients: Any = OnlySum(torch.zeros_like(start), weights[ROUND_WEIGHTS_ROW])
        strategy.correction.combine_gradients(
            server.correction, gradients, weights[ROUND_WEIGHTS_ROW]
        )
    no_failures = np.zeros(len(sim.clients), np.bool_)
    answers = build_answers_from_means(
        sim,
        plan.members,
        build_upload_sum_layout(sim).build_constant_tree(0.0, start),
        weights,
        no_failures,
    )
    received = build_received_updates(sim, state, plan, answers)
    assert received is not None
    ids = torch.as_tensor(plan.members, device=start.device)
    noise = draw_compression_randomness(
        strategy.downlink, Purpose.DOWNLINK, np.arange(1), 0, sim.seed, start
    )
    run_server_round(strategy, server, received.uploads, ids, received.noise, noise, received.info)


def has_sign_only_updates(sim: Simulation, plan: RoundPlan) -> bool:
    """Return whether a client's update would depend only on the signs of its gradients.

    An example is one step of Adam. Secure aggregation does not hide such updates in a sum with
    unequal weights. The test runs a new local optimizer, without earlier state, on synthetic
    gradients with the learning rates of the round in `plan`.
    """
    lrs = sim.compute_learning_rates(plan)[sim.personal_steps : plan.steps.min()]
    if sim.strategy.sends_gradients or not lrs.any():
        return False
    probed = lrs[lrs != 0][:_PROBED_STEPS].tolist()
    cache = sim.once(_create_sign_test_cache)
    key = len(probed)
    if key not in cache:
        ones = torch.ones_like(sim.start)
        rng = torch.Generator().manual_seed(0)
        small = (0.02 + 0.1 * torch.rand(len(ones), generator=rng)).to(ones)
        unit_update, small_update = (
            _compute_synthetic_update(sim, probed, first) for first in (ones, small)
        )
        is_same = torch.isclose(unit_update, small_update, rtol=_TOLERANCE, atol=0) & (
            unit_update != 0
        )
        cache[key] = bool(is_same.sum() > len(unit_update) / 2)
    return cache[key]


def _create_sign_test_cache(sim: Simulation) -> dict[int, bool]:
    """Return the dict in which a run keeps the results of the sign test, by the number of steps."""
    return {}


def _compute_synthetic_update(
    sim: Simulation, learning_rates: list[float], first_gradient: Tensor
) -> Tensor:
    """Run a new local optimizer on synthetic gradients, and return the parameter change [P].

    It starts from zero parameters and takes one step per learning rate. The first step uses
    `first_gradient`, and later steps use gradients of 1.
    """
    inner = sim.strategy.inner
    x = torch.zeros_like(sim.start)
    state = inner.begin(inner.init(x), inner.control(x))
    for lr in learning_rates:
        x, state = inner.step(x, first_gradient, state, x.new_tensor(lr))
        first_gradient = torch.ones_like(x)
    return x
