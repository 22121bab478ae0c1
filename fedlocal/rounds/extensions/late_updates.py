"""Updates that miss a deadline, and count in the next round."""

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.round_info import get_round_staleness, reweight_by_target_counts
from fedlocal.rounds.server import LateUpdates, ReceivedUpdates
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Round
from fedlocal.vectors.trees import Tree, concatenate, is_absent, take


def carry_over_late_updates(sim: Simulation, outcome: Outcome) -> Outcome:
    """Defer the client updates that missed the round's deadline to the next round.

    In the returned outcome, the server aggregates this round's punctual updates together with those
    deferred in the previous round. This round's late updates are stored in the run's state.
    """
    previous_late = outcome.before.late
    plan = outcome.plan
    received = outcome.received
    to_aggregate = [] if is_absent(previous_late) else [previous_late.received]
    new_late = ()
    if received is not None:
        is_late = np.isin(received.members, plan.late)
        if is_late.any():
            seconds = sim.timer.client_seconds(outcome.record, sim.seed)
            last_arrival = float(seconds[np.isin(outcome.record.clients, plan.late)].max())
            _, deadline = plan.duration_bounds
            new_late = LateUpdates(
                _select_updates(received, is_late, added_staleness=1),
                seconds=last_arrival - deadline,
            )
        if not is_late.all():
            to_aggregate.append(_select_updates(received, ~is_late))
    received = _concatenate_updates(sim, plan.round_index, to_aggregate)
    return outcome._replace(after=outcome.after._replace(late=new_late), received=received)


def _select_updates(
    received: ReceivedUpdates, mask: NDArray[np.bool_], added_staleness: int = 0
) -> ReceivedUpdates:
    """Return the client updates where `mask` is True, made `added_staleness` rounds staler.

    The aggregation weights are not adjusted, so the caller must recompute them.
    """
    ids = torch.from_numpy(mask).to(received.noise.device)
    uploads, noise, read, steps, sums = take(_get_client_tensors(received), ids)
    info = received.info._replace(read=read, steps=steps, step_sums=sums)
    return ReceivedUpdates(
        received.members[mask], uploads, noise, info, received.ages[mask] + added_staleness
    )


def _concatenate_updates(
    sim: Simulation, round_index: int, all_received: list[ReceivedUpdates]
) -> ReceivedUpdates | None:
    """Concatenate deferred and punctual client updates, and recompute the aggregation weights.

    The result is None if `all_received` is empty.
    """
    if not all_received:
        return None
    last = all_received[-1].info
    members = np.concatenate([received.members for received in all_received])
    tensors = [_get_client_tensors(received) for received in all_received]
    uploads, noise, read, steps, sums = concatenate(tensors)
    counts = torch.from_numpy(sim.weight_counts[members])
    weights = sim.strategy.mixing.weigh(counts, steps.cpu().double())
    ages = np.concatenate([received.ages for received in all_received])
    info = Round(
        round_index=round_index,
        read=read,
        weights=weights.to(last.weights),
        fraction=len(members) / len(sim.clients),
        lr=last.lr,
        steps=steps,
        step_sums=sums,
        seed=last.seed,
        own=last.own,
        staleness=torch.from_numpy(ages + get_round_staleness(sim)).to(last.weights),
        batch_sizes=torch.from_numpy(sim.widths[members]).to(last.weights),
    )
    return ReceivedUpdates(
        members, uploads, noise, reweight_by_target_counts(sim, info, uploads), ages
    )


def _get_client_tensors(received: ReceivedUpdates) -> Tree:
    """Return the tensors of `received` that are sliced or concatenated along the client axis.

    Returns:
        The uploads, the random numbers of their compression, the models that the clients received,
        their numbers of local steps, and the sums of their effective learning rates.
    """
    return (
        received.uploads,
        received.noise,
        received.info.read,
        received.info.steps,
        received.info.step_sums,
    )
