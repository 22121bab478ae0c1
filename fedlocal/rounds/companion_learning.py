"""Let a personalized model learn from its client's examples when the global model arrives.

The number of steps may depend on the losses, so clients learn eagerly and one at a time.
"""

from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.loss_context import ClientContext
from fedlocal.objective.precision import use_product_precision
from fedlocal.rounds.cohort import (
    count_labels_per_client,
    list_training_examples,
    restrict_plan_members,
)
from fedlocal.rounds.run_state import ClientState, RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.capabilities import BatchGradient, LearnsOnReceipt
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree, stack, take


def personalize_on_receipt(
    sim: Simulation,
    plan: RoundPlan,
    states: ClientState,
    received_models: Tensor,
    parts: LocalParts,
) -> ClientState:
    """Train the clients' personalized models (companions) when the global model arrives.

    Only strategies such as FedALA do this, whose personalization component is `LearnsOnReceipt`.

    Args:
        sim: The run.
        plan: Plan of the round, which lists the S participating clients (its members).
        states: Their states, every tensor [S, ...].
        received_models: Shared parameters that each member has received, [S, P].
        parts: Personal parameters and buffers of their models, every tensor [S, ...].

    Returns:
        The clients' updated states; `states` unchanged with any other strategy.
    """
    companion = sim.strategy.companion
    if not isinstance(companion, LearnsOnReceipt) or len(plan.members) == 0:
        return states

    def train_member(row: int) -> Tree:
        state, model, member_parts = take((states, received_models, parts), row)
        member_plan = restrict_plan_members(plan, np.array([row]))
        context = ()
        if sim.objective.in_context is not None:
            label_counts = take(count_labels_per_client(sim, member_plan), 0)
            context = ClientContext(model, state.previous, member_parts, label_counts)
        draw = partial(_sample_batch_gradient_functions, sim, member_plan, member_parts, context)
        return companion.learn(state.companion.state, model, draw)

    with use_product_precision(sim.objective.precision):
        learned = stack([train_member(row) for row in range(len(plan.members))])
    return states._replace(companion=states.companion._replace(state=learned))


def _sample_batch_gradient_functions(
    sim: Simulation, plan: RoundPlan, parts: LocalParts, context: Tree, fraction: float
) -> list[BatchGradient]:
    """Sample one client's examples, and return a gradient function for each mini-batch of them.

    Args:
        sim: The run.
        plan: Plan of the round, restricted to this client.
        parts: Personal parameters and buffers of the model.
        context: Extra inputs of the loss, such as the received global model; () if it needs none.
        fraction: Share of the client's examples to sample. It is rounded down to whole
            mini-batches, but gives at least one.

    Returns:
        Functions that map shared parameters [P] to the gradient and the loss on their mini-batch.
    """
    client = int(plan.members[0])
    (examples,) = list_training_examples(sim, plan)
    rng = create_generator(sim.seed, Purpose.COMPANION, client, plan.round_index)
    batch_size = min(int(sim.widths[client]), len(examples))
    num_batches = max(int(fraction * len(examples)) // batch_size, 1)
    sample = rng.permutation(examples)[: num_batches * batch_size]
    rows = np.sort(sample.reshape(num_batches, batch_size))
    to_device = partial(torch.as_tensor, device=sim.start.device)

    def compute_gradient(indices: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        key = to_device(rng.integers(2**62)) if sim.objective.random.in_train else ()
        grad = sim.objective.gradient(x, parts, Batch(indices, key=key, known=context))
        return grad.shared, grad.loss

    return [partial(compute_gradient, indices) for indices in to_device(rows)]
