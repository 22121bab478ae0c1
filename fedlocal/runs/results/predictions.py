"""Compute the final models' predictions for the test examples; see `predictions_file.py`."""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.data.lazy.sources import ExampleSet
from fedlocal.methods.method import overrides_hook
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.precision import widen_to_float32
from fedlocal.objective.scoring.decision import Decision, convert_to_logits
from fedlocal.objective.scoring.inference import prepare_outputs_for_metrics
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.evaluations.client_scores import compute_client_outputs, list_client_test_sets
from fedlocal.rounds.evaluations.model_outputs import split_evaluation_batches
from fedlocal.rounds.evaluations.scoring import Examples, build_metric_inputs
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.predictions_file import MAX_LISTED_CLIENTS, NO_CLASS, Predictions
from fedlocal.runs.results.result import Result, get_averaged_buffers
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.running_sums import split_row_indices
from fedlocal.vectors.trees import expand, take

# Beyond this logit a probability is 0 or 1.
MAX_LOGIT = 1e4
# Parameters [S, P] and other parts [S, ...] of a model for each of S sets of examples.
Models = tuple[Tensor, LocalParts] | LazyRows


def compute_test_predictions(
    sim: Simulation, result: Result, test_client_name: str = ""
) -> Predictions | None:
    """Return the class predictions of a run's final models for each test example.

    The clients' own test sets are used if there are any, and otherwise the global test set. That
    set is always used if `test_client_name` names the client whose examples form it.

    Returns:
        The predictions. None if batches are not pairs of inputs and class labels, the run is
        private or has diverged, examples or models are remote, or the global test set is used
        without `test_client_name` and has more than two classes.
    """
    if sim.objective.task is not None:
        return None
    y = sim.objective.y
    by_clients = sim.client_test is not None and not test_client_name
    is_remote = result.has_personal and not isinstance(result.clients, ClientTable)
    is_remote = is_remote or sim.clients.here is not None
    classes = count_classes(sim.objective.decision, y)
    if not classes or is_remote or sim.account is not None or result.divergence:
        return None
    names = _list_client_names(sim.clients)
    if by_clients:
        sets = list_client_test_sets(sim, sim.client_ids)
        set_names = [names[k] for k in sim.client_ids]
        main_models = LazyRows(sim.client_ids, result.evaluated_models)
        main_models = main_models if result.own_models else main_models[:]
    elif sim.test is not None and (test_client_name or classes <= 2):
        sets = [sim.test]
        set_names = [test_client_name or "test set"]
        shared = result.params[None], LocalParts((), expand(get_averaged_buffers(result), 1))
        main_models = shared if result.own_models in ("", "beside") else None
    else:
        return None
    # Each model has a row of parameters for each test set.
    models = {"": main_models}
    train_alone = result.separate == "instead" and not sim.strategy.mixing.clients_choose
    if train_alone and len(names) <= MAX_LISTED_CLIENTS:
        for client, name in enumerate(names):
            client_model = take(result.evaluated_models(np.array([client])), 0)
            models[name] = expand(client_model, len(sets))

    evaluated: dict[str, Evaluated | None] = dict.fromkeys(models)
    with torch.no_grad():
        targets = torch.cat([examples.y for examples in sets])
        for owner, owner_models in models.items():
            if owner_models is not None:
                outputs = _compute_outputs(sim, sets, owner_models)
                evaluated[owner] = build_metric_inputs(sim.objective, outputs, targets)
        sizes = [len(examples.y) for examples in sets]
        return _build_predictions(evaluated, targets, set_names, sizes)


@torch.no_grad()
def compute_method_test_predictions(
    sim: MethodSimulation, result: Result, test_client_name: str
) -> Predictions | None:
    """Return the class predictions of a `Method`'s final models for each test example.

    The test sets are chosen as in `compute_test_predictions`.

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
        names = _list_client_names(sim.clients)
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
    task = sim.data.task
    pairs = list[tuple[Tensor, Tensor]]()
    for model, examples in zip(models, sets, strict=True):
        batches = split_evaluation_batches(task, examples, sim.evaluate.batch_size)
        with use_global_seed(sim.seed % (1 << 32)):
            pairs += [task.compute_tensors(model, batch) for batch in batches]
        # A client's model is a copy, which may be large.
        del model
    output, targets = map(torch.cat, zip(*pairs, strict=True))
    evaluated = prepare_outputs_for_metrics(
        sim.decision, sim.loss, widen_to_float32(output), targets
    )
    return _build_predictions(
        {"": evaluated}, targets, set_names, [len(test_set.rows) for test_set in sets]
    )


def count_classes(task_info: Decision, y: Tensor) -> int:
    """Return the number of classes in the targets `y`; 0 unless each example has one class label.

    `task_info` says whether the task is classification, and whether the targets are one-hot.
    """
    if not task_info.has_classes:
        return 0
    if y.numel() == len(y):
        return max(2, int(y.nan_to_num().max()) + 1)
    return y.shape[1] if task_info.is_one_hot and y.ndim == 2 else 0


def _list_client_names(clients: Clients) -> list[str]:
    """Return each client's name, or "client 0", "client 1", ... if the clients have no names."""
    return [*(clients.names or (f"client {k}" for k in range(len(clients))))]


def _build_predictions(
    outputs_by_model: Mapping[str, Evaluated | None],
    targets: Tensor,
    set_names: Sequence[str],
    set_sizes: Sequence[int],
) -> Predictions | None:
    """Convert model outputs to `Predictions`; None unless they give a class for every target.

    `outputs_by_model` has each model's outputs on the concatenated test sets, whose `targets` are
    [n], or None for a missing model. Its key is "" for the run's main model, or the name of a
    client that trained alone.
    """
    evaluated = {
        owner: outputs for owner, outputs in outputs_by_model.items() if outputs is not None
    }
    if not evaluated or any(
        outputs.rule is None or not outputs.is_defined for outputs in evaluated.values()
    ):
        return None
    predictions = {
        owner: _extract_classes_and_log_odds(outputs) for owner, outputs in evaluated.items()
    }
    classes, logits = next(iter(predictions.values()))
    if len(classes) < len(targets):
        # The loss leaves some targets out.
        return None
    placeholder = np.full_like(classes, NO_CLASS), np.zeros_like(logits)
    per_model = [predictions.get(owner, placeholder) for owner in outputs_by_model]
    predicted, logit = map(np.stack, zip(*per_model, strict=True))
    return Predictions(
        names=np.array(set_names),
        client=np.repeat(np.arange(len(set_sizes)), set_sizes),
        target=next(iter(evaluated.values())).classes()[0].clip(0),
        owners=np.array([*outputs_by_model]),
        predicted=predicted,
        logit=logit.reshape(-1, len(targets)),
    )


def _compute_outputs(sim: Simulation, test_sets: list[Examples], models: Models) -> Tensor:
    """Apply model i to test set i, and return the outputs of all sets, concatenated.

    Models given as `LazyRows` are built a few at a time to limit memory.
    """
    if not isinstance(models, LazyRows):
        return torch.cat(compute_client_outputs(sim, test_sets, *models))
    blocks = split_row_indices(len(test_sets), len(sim.start))
    return torch.cat(
        [_compute_outputs(sim, [test_sets[row] for row in rows], models[rows]) for rows in blocks]
    )


def _extract_classes_and_log_odds(evaluated: Evaluated) -> tuple[IntArray, FloatArray]:
    """Return the predicted class [n] and the log-odds of class 1 [n] for each example.

    The log-odds array is empty if there are more than two classes.
    """
    assert evaluated.rule is not None
    scores = evaluated.scores()[0].cpu().double()
    if scores.ndim == 2:
        scores = convert_to_logits(scores) if evaluated.rule.threshold else scores
        scores = scores[:, 1] - scores[:, 0] if scores.shape[1] == 2 else scores[:0, 0]
    elif evaluated.rule.threshold:
        scores = torch.logit(scores.clamp(0, 1))
    return evaluated.classes()[1].clip(0), scores.clamp(-MAX_LOGIT, MAX_LOGIT).numpy()
