"""Compute the final predictions of a `fedlocal.Method`'s run; see `predictions.py`."""

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.sources import ExampleSet
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.objective.scoring.inference import prepare_outputs_for_metrics
from fedlocal.objective.widening import widen_to_float32
from fedlocal.rounds.evaluations.batching import split_evaluation_batches
from fedlocal.runs.results.predictions import build_predictions, count_classes, list_client_names
from fedlocal.runs.results.predictions_file import Predictions
from fedlocal.runs.results.result import Result
from fedlocal.vectors.global_rng import use_global_seed


@torch.no_grad()
def compute_method_test_predictions(
    sim: MethodSimulation, result: Result, test_client_name: str
) -> Predictions | None:
    """Return the class predictions of a `Method`'s final models for each test example.

    Args:
        sim: The run.
        result: The run's result, with the models.
        test_client_name: Name of a client whose examples form the global test set, which is then
            used. With "", the clients' own test sets are preferred.

    Returns:
        The predictions, or None if they are unavailable: for example if the task has no classes,
        the data are remote, the run has diverged, or a custom `evaluate` hook may derive classes in
        another way.
    """
    source = sim.data.source
    if (
        overrides_hook(sim.method, "evaluate")
        or sim.data.task.forward
        or isinstance(source.x, CollatedInputs)
    ):
        return None
    is_remote = sim.clients.here is not None or (sim.keeps_models and not sim.population.is_local)
    classes = count_classes(sim.decision, source.y)
    if not classes or is_remote or result.divergence:
        return None
    if sim.client_test is not None and not test_client_name:
        ids = sim.client_ids.tolist()
        names = list_client_names(sim.clients)
        sets = [ExampleSet(sim.client_test_source, sim.client_test.rows[k]) for k in ids]
        set_names = [names[k] for k in ids]
        models = (result.client_model(k) if sim.keeps_models else result.model for k in ids)
    elif (
        sim.test is not None and (test_client_name or classes <= 2) and result.own_models != "parts"
    ):
        sets = [sim.test]
        set_names = [test_client_name or "test set"]
        models = [result.model]
    else:
        return None
    pairs = [
        pair
        for model, examples in zip(models, sets, strict=True)
        for pair in _compute_outputs_and_targets(sim, model, examples)
    ]
    output, targets = map(torch.cat, zip(*pairs, strict=True))
    evaluated = prepare_outputs_for_metrics(
        sim.decision, sim.loss, widen_to_float32(output), targets
    )
    return build_predictions(
        {"": evaluated}, targets, set_names, [len(test_set.rows) for test_set in sets]
    )


def _compute_outputs_and_targets(
    sim: MethodSimulation, model: nn.Module, examples: ExampleSet
) -> list[tuple[Tensor, Tensor]]:
    """Return the model's outputs and the targets for each evaluation batch of the examples."""
    batches = split_evaluation_batches(sim.data.task, examples, sim.evaluate.batch_size)
    with use_global_seed(sim.seed % (1 << 32)):
        return [sim.data.task.compute_tensors(model, batch) for batch in batches]
