"""Build the objective of a `Strategy` run: its model, loss, padding removal and scoring."""

from dataclasses import replace
from typing import cast

from torch import nn
from torch.nn.parameter import is_lazy

from fedlocal.api.batch_needs import check_labels_known_for_loss
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.evaluation_sets import EvaluationSets, move_datasets_to_device
from fedlocal.api.run_data import RunData
from fedlocal.api.scoring_trial import ScoringDryRun
from fedlocal.api.task_trial import create_template_tensor, infer_task_and_loss
from fedlocal.data.lazy.sources import Source
from fedlocal.objective import BuiltObjective, Loss, Objective, build_objective
from fedlocal.objective.checks.trimming_check import is_sensitive_to_padding
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.model import check_model, copy_model_to_device, parse_dtype
from fedlocal.objective.scoring.settings import Scoring
from fedlocal.rounds.cohorts.runner import tune_malloc_for_large_models
from fedlocal.slots import Strategy
from fedlocal.utils.machine.device import pick_device


def build_run_objective(
    problem: Problem,
    algorithm: Algorithm,
    environment: Environment,
    observation: Observation,
    *,
    data: RunData,
    strategy: Strategy,
) -> BuiltObjective:
    """Set up what a `Strategy` run optimizes: its model, loss and training data on the device.

    The model and the loss are first checked on sample batches. The result also has the model's
    initial parameters.
    """
    task = None
    loss = problem.loss
    if problem.forward is not None or data.is_collated:
        task, loss = _infer_task_on_device(problem, environment, observation, data)
        check_labels_known_for_loss(task, loss)
    if isinstance(problem.model, nn.Module) and pick_device(environment.device).type == "cpu":
        _tune_malloc_for_model(problem.model, len(data.clients))
    return build_objective(
        model=cast(nn.Module, problem.model),
        loss=loss,
        clients=data.clients,
        batch_size=data.batch_sizes,
        options=problem.options,
        steps=algorithm.steps,
        device=pick_device(environment.device),
        dtype=environment.dtype,
        exchanged=strategy.mixing.exchanges,
        adapters=strategy.adapters,
        copies_frozen=problem.copies_frozen,
        task=task,
        evaluation_size=data.evaluate.batch_size,
    )


def _tune_malloc_for_model(model: nn.Module, num_clients: int) -> None:
    """Let malloc reuse freed blocks of the model's size, if enough memory is free.

    This speeds up the checks before training, which copy the model many times. `num_clients` is
    used to estimate the memory of a round.
    """
    trained = (one for one in model.parameters() if one.requires_grad and not is_lazy(one))
    model_bytes = sum(one.numel() * one.element_size() for one in trained)
    # Few strategies keep more than four copies per client.
    tune_malloc_for_large_models(model_bytes, num_clients, lambda: 4 * num_clients * model_bytes)


def _infer_task_on_device(
    problem: Problem, environment: Environment, observation: Observation, data: RunData
) -> tuple[Task, Loss]:
    """Dry-run a copy of the model on the run's device, to choose and check the loss.

    This is needed for a user's `forward` function, and for batches that are not (x, y) tensors.

    Returns:
        The `Task`, which calls the model on such a batch, and the run's loss.
    """
    user_model = cast(nn.Module, problem.model)
    device = pick_device(environment.device)
    check_model(user_model)
    model = copy_model_to_device(
        user_model, device, parse_dtype(environment.dtype), user_model.parameters()
    )
    sources = move_datasets_to_device(data, create_template_tensor(model, device))
    return infer_task_and_loss(
        model, sets=sources, data=data, problem=problem, observation=observation
    )


def disable_unsafe_padding_trimming(objective: Objective, sets: EvaluationSets) -> Objective:
    """Return the objective without trimming of padded sequences if trimming changes outputs.

    Trimming cuts trailing padding off a batch to save computation. Its effect on the model is
    tested on the training examples and on each of the evaluation `sets`.
    """
    pairs = [(part.x, part.y) for part in (objective, *sets) if part is not None]
    if objective.trimming and is_sensitive_to_padding(objective.model, objective.trimming, pairs):
        return replace(objective, trimming=None)
    return objective


def attach_inferred_scoring(
    objective: Objective, sets: EvaluationSets, data: RunData, user_scoring: Scoring | None
) -> Objective:
    """Return the objective with a record of how metrics interpret its outputs and targets.

    The record says, for example, whether the task is classification and whether outputs are logits.
    Whatever `user_scoring` leaves open is inferred by running the model on sample batches.
    """
    placed = {"clients": objective, "validation": sets.validation, "test": sets.test}
    if data.client_test is not None and data.client_test.x is not data.clients.x:
        placed["client_test"] = sets.client_test
    sources = {
        name: Source(one.x, one.y, objective.scale)
        for name, one in placed.items()
        if one is not None
    }
    trial = ScoringDryRun(
        model=objective.model,
        loss=objective.loss,
        task=objective.task,
        sources=sources,
        data=data,
        trimming=objective.trimming,
    )
    return replace(objective, decision=trial.decide(user_scoring))
