"""Run the `ModelMetric`s of a run on a set of examples, with copies of the model."""

from collections.abc import Callable, Iterable
from functools import partial
from math import nan
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.sources import needs_per_dataset_batches
from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import ModelTensors
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import (
    clone_shared_frozen_parameters,
    compute_frozen_checksums,
    copy_sharing_frozen,
    find_changed_frozen_parameter,
)
from fedlocal.objective.network.model import use_train_mode
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.rounds.evaluations.batch_scores import to_example_set
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.model_outputs import (
    compute_model_outputs,
    split_evaluation_batches,
)
from fedlocal.rounds.evaluations.scoring import Examples, Scores
from fedlocal.rounds.simulation import Simulation
from fedlocal.vectors.global_rng import use_global_seed


def compute_model_metrics(
    metrics: CustomMetrics,
    load_model: Callable[[], nn.Module],
    batches: Iterable[Any],
    seed: int,
    device: torch.device,
    error_label: str,
) -> Scores:
    """Compute the user's metrics of the form `metric(model, batches)` on one evaluation set.

    Args:
        metrics: The run's metrics.
        load_model: Returns the model in eval mode, without the changes of an earlier metric.
        batches: The batches of the set.
        seed: The run's seed. All methods and rounds are scored with the same random numbers.
        device: The model's device.
        error_label: Label of the round and the evaluation set, for error messages.

    Returns:
        The scores by name: None for a metric that fails, and NaN if the model has diverged.
    """
    scores: Scores = {}
    seed %= 1 << 32
    for name, metric in metrics.model_metrics.items():
        model = load_model()
        with (
            torch.no_grad(),
            use_global_seed(seed),
            use_seeded_global_generators(torch.tensor(seed), device),
        ):
            if all(one.isfinite().all() for one in model.parameters() if one.requires_grad):
                scores |= metrics.collect_scores(name, partial(metric, model, batches), error_label)
            else:
                scores |= dict.fromkeys(metrics.list_score_names(name), nan)
        # Two copies of a large model may not fit into memory.
        del model
    return scores


@torch.no_grad()
def run_model_metrics_on_copies(
    sim: Simulation, x: Tensor, parts: LocalParts, examples: Examples, error_label: str
) -> Scores:
    """Compute the user's metrics that take the model itself, each on a fresh copy of the model.

    The model has the shared parameters x [P], and the personal parameters and buffers `parts`.
    `error_label` names the round and the set in error messages.

    Raises:
        ValueError: A metric has changed frozen parameters that were too large to copy.
    """
    if not sim.metrics.model_metrics or not len(examples.x):
        return {}
    objective = sim.objective
    if objective.task is not None:
        task = objective.task
    elif not objective.separable or needs_per_dataset_batches(examples.x):
        task = Task(is_rowwise=objective.separable)
    else:
        # The number of an example's logits limits the batch size.
        count = compute_model_outputs(objective, x, parts, examples.x[:1], batch_size=1).numel()
        task = Task(logit_count=count)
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
