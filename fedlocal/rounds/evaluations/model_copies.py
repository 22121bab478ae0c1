"""Give the `ModelMetric`s of a strategy's run copies of its model, which they may change."""

from functools import partial

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.sources import needs_per_dataset_batches
from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import ModelTensors
from fedlocal.objective.network.evaluation_state import use_train_mode
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import (
    clone_shared_frozen_parameters,
    compute_frozen_checksums,
    copy_sharing_frozen,
    find_changed_frozen_parameter,
)
from fedlocal.rounds.evaluations.batch_scores import to_example_set
from fedlocal.rounds.evaluations.batching import split_evaluation_batches
from fedlocal.rounds.evaluations.model_metrics import compute_model_metrics
from fedlocal.rounds.evaluations.model_outputs import compute_model_outputs
from fedlocal.rounds.evaluations.scoring import Examples, Scores
from fedlocal.rounds.simulation import Simulation


@torch.no_grad()
def run_model_metrics_on_copies(
    sim: Simulation, x: Tensor, parts: LocalParts, examples: Examples, error_label: str
) -> Scores:
    """Compute the user's metrics that take the model itself, each on a fresh copy of the model.

    Args:
        sim: The run.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        examples: The evaluation set.
        error_label: Label of the round and the evaluation set, for error messages.

    Raises:
        ValueError: A metric has changed frozen parameters that were too large to copy.
    """
    if not sim.metrics.model_metrics or not len(examples.x):
        return {}
    objective = sim.objective
    task = objective.task or _build_task_for_batch_sizing(objective, x, parts, examples.x)
    size = sim.evaluate.batch_size
    # The default scores have warned of a set that is scored whole.
    size = size if task.is_rowwise else len(examples.x)
    batches = split_evaluation_batches(task, to_example_set(objective, examples), size)
    load = partial(_copy_model, objective, x, parts)
    checksums = compute_frozen_checksums(objective.evaluated)
    scores = compute_model_metrics(
        sim.metrics, load, batches, seed=sim.seed, device=x.device, error_label=error_label
    )
    if changed := find_changed_frozen_parameter(objective.evaluated, checksums):
        raise ValueError(
            f"{error_label}: a ModelMetric has changed the frozen parameter {changed}, and there is"
            " no memory for a copy; do not write to frozen weights, for example by merging adapters"
        )
    return scores


def _build_task_for_batch_sizing(
    objective: Objective, x: Tensor, parts: LocalParts, inputs: Tensor
) -> Task:
    """Describe a model of plain (input, target) batches, so that its batch size can be chosen.

    The returned `Task` says whether the model treats examples independently and, where this limits
    the batch size, how many logits an example has. To count them, the model with the shared
    parameters x and the personal parameters and buffers `parts` runs on the first of `inputs`.
    """
    if not objective.separable or needs_per_dataset_batches(inputs):
        return Task(is_rowwise=objective.separable)
    return Task(
        logit_count=compute_model_outputs(objective, x, parts, inputs[:1], batch_size=1).numel()
    )


def _copy_model(objective: Objective, x: Tensor, parts: LocalParts) -> nn.Module:
    """Build a copy of the model that a user's metric may modify.

    It holds copies of the shared parameters x [P] and of the personal parameters and buffers in
    `parts`. Frozen weights are copied only if memory allows.
    """
    model = copy_sharing_frozen(objective.evaluated)
    clone_shared_frozen_parameters(model, objective.evaluated)
    parameters = dict(model.named_parameters())
    tensors = {
        name: nn.Parameter(value.clone()) if name in parameters else value.clone()
        for name, value in objective.layout.tensors_by_name(x, parts).items()
    }
    with use_train_mode(model):
        ModelTensors(model).assign(tensors)
    return model
