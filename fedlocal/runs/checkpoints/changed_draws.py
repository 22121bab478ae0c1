"""Describe the random draws that change when a run of an earlier release is resumed."""

from fedlocal.data.clients.batches import LARGE_POOL_SIZE
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.slots.sampling import PowerOfChoice
from fedlocal.utils.formats import parse_major_minor


def describe_changed_sampling(saved_identity: Identity, sim: AnySimulation) -> str:
    """Describe how the sampling of mini-batches and clients changes when an old run resumes.

    Returns clauses to append to the resume warning; "" if all random draws stay the same.

    Before 0.3, clients shuffled all of their examples, however few a round used. Before 0.4, the
    two mini-batches of a step could share examples, and power-of-choice preferred small clients
    among those with equal losses.
    """
    if isinstance(sim, MethodSimulation):
        return ""
    sizes = sim.clients.sizes
    affected = list[str]()
    saved_release = parse_major_minor(saved_identity.version)
    if saved_release < (0, 3) and sizes.max() >= LARGE_POOL_SIZE:
        affected.append(
            f"that hold {LARGE_POOL_SIZE:,} examples or more, and use few of them in a round,"
        )
    if saved_release < (0, 4) and sim.strategy.draws_pairs:
        batches = sizes // sim.clients.widths(sim.batch_size)
        if (batches % 2 == 1).any():
            affected.append("whose two mini-batches of a step had common examples")
    clauses = ""
    if affected:
        clauses = f"; clients {' and those '.join(affected)} draw other mini-batches from here on"
    ranks_by_loss = isinstance(sim.strategy.sampling, PowerOfChoice)
    if saved_release < (0, 4) and ranks_by_loss and not sim.hooks.polls_losses:
        clauses += "; clients that have no loss yet are sampled in a different order from here on"
    return clauses
