"""Let each client choose the server model with the lowest loss on its training data."""

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.evaluations.client_scores import compute_training_losses
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation


def choose_best_model_per_client(
    sim: Simulation, global_models: Tensor, plan: RoundPlan, parts: LocalParts
) -> Tensor:
    """Return the index of the global model with the lowest training loss on each client, [S].

    Args:
        sim: The run.
        global_models: The server's J candidate models, [J, P]. Ties go to the first model.
        plan: Plan of the round, which lists the S participating clients (its members).
        parts: Personal parameters and buffers of the members, every tensor [S, ...].
    """
    count = len(plan.members)
    losses = [compute_training_losses(sim, plan, x.expand(count, -1), parts) for x in global_models]
    # A model without a finite loss is the last choice.
    best = np.nan_to_num(np.stack(losses), nan=np.inf).argmin(0)
    return torch.from_numpy(best).to(global_models.device)


def find_model_index(global_models: Tensor, model: Tensor) -> int:
    """Return the index of the first row of `global_models` [J, P] equal to `model`; 0 if none."""
    return int((global_models == model).all(1).int().argmax())
