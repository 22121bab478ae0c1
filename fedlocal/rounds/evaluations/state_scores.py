"""Score the global model or the clients' models of a run's state on its sets of examples.

The column `train_objective` adds the L2 term to the training loss.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
from torch import Tensor

from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.objective.class_means import NearClassMeans
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.evaluations.batch_scores import score_with_custom_forward
from fedlocal.rounds.evaluations.client_columns import (
    Columns,
    get_client_column_directions,
    list_client_score_names,
    list_metric_directions,
    summarize_client_scores,
)
from fedlocal.rounds.evaluations.columns import BUILT_IN_DIRECTIONS, TRAIN_OBJECTIVE
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_client_models_lazily,
    compute_consensus_model,
)
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS
from fedlocal.rounds.evaluations.forward_graph import ForwardGraph, GraphRunner
from fedlocal.rounds.evaluations.model_metrics import run_model_metrics_on_copies
from fedlocal.rounds.evaluations.scoring import (
    ClientScore,
    Examples,
    Scores,
    add_perplexity,
    score_model,
)
from fedlocal.rounds.ranks.group import map_clients
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.strategy import sum_l2_weight_decay
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree, leaves, take

# Numbers that are squared at once, so that a large model is not copied.
_BLOCK_SIZE = 2**22


def compute_metric_columns(
    sim: Simulation, state: RunState, scores: Mapping[int, ClientScore] | None
) -> Columns:
    """Measure loss, accuracy and custom metrics after a round, and return them by column name.

    `train_*`, `test_*` and `validation_*` describe the global model, or the mean model if there are
    several. If clients keep personal parameters or buffers, these columns are means over the
    clients' models instead, or None if the clients are remote. The train loss is then measured on
    each client's own examples and weighted by their number; the other means are unweighted.

    `client_*` are statistics of `scores`, which holds each client's results on its own test set, or
    is None if the clients were not evaluated.
    """
    columns: Columns = dict.fromkeys(get_evaluation_column_directions(sim))
    if scores is not None:
        columns |= summarize_client_scores(sim.metrics, [*scores.values()])
    if sim.has_personal:
        return columns | _average_client_metrics(sim, state)
    if sim.train is None and not any(list_held_out_sets(sim)):
        # The consensus may need every client's model, and no example would score it.
        return columns
    x = compute_consensus_model(sim, state)
    parts = LocalParts((), state.server.buffers)
    if sim.train is not None:
        columns |= _compute_train_loss_columns(sim, x, parts, sim.train)
    for name, examples in list_held_out_sets(sim):
        place = f"round {state.round_index}, {name} set"
        set_scores = _score_model(sim, x, parts, examples, place)
        columns |= _convert_scores_to_columns(sim, name, set_scores)
    return columns


def score_run_state(sim: Simulation, state: RunState, examples: Examples) -> Scores:
    """Compute the loss and accuracy of a run state's model on `examples`, as on the test set.

    If clients keep personal parameters or buffers, the scores are means over the non-Byzantine
    clients' models, or {} if the clients are remote.
    """
    if not sim.has_personal:
        return _score_model(
            sim, compute_consensus_model(sim, state), LocalParts((), state.server.buffers), examples
        )
    models = _collect_client_models(sim, state)
    if models is None:
        return {}
    return _score_honest_clients(sim, models, examples)


def _collect_client_models(sim: Simulation, state: RunState) -> Tree:
    """Return all clients' models as a pair: shared parameters, and personal parameters and buffers.

    Both elements have one row per client. The result is None if the clients are remote, because
    personal parameters never leave their client.
    """
    parts = sim.population.collect_personal_parts(sim, state)
    return None if parts is None else (compute_client_models_lazily(sim, state), parts)


def _score_honest_clients(
    sim: Simulation, models: Tree, examples: Examples, error_label: str | None = None
) -> Scores:
    """Evaluate each non-Byzantine client's model on the same examples, and average the scores.

    `models` is the result of `_collect_client_models`; for `error_label` see `_score_model`.
    """

    def evaluate(clients: IntArray) -> list[Scores]:
        client_models = (take(models, client) for client in clients.tolist())
        return [_score_model(sim, x, parts, examples, error_label) for x, parts in client_models]

    scores = map_clients(sim.population, sim.honest, evaluate)
    return _average_scores(sim.metrics.align_scores(scores))


def list_held_out_sets(sim: Simulation) -> Iterator[tuple[str, Examples]]:
    """Yield the test and validation sets that the run has, with their names."""
    for name, examples in (("test", sim.test), ("validation", sim.validation)):
        if examples is not None:
            yield name, examples


def _average_client_metrics(sim: Simulation, state: RunState) -> Columns:
    """Return the train, test and validation metrics, averaged over the clients' personal models.

    Byzantine clients are excluded. The train loss is weighted by the clients' numbers of examples.
    The result is {} if the clients are remote.
    """
    models = _collect_client_models(sim, state)
    if models is None:
        return {}

    def score_clients(clients: IntArray) -> list[dict[str, float]]:
        client_models = (take(models, client) for client in clients.tolist())
        pairs = zip(client_models, _sample_training_examples(sim, clients), strict=True)
        return [_compute_train_loss_columns(sim, x, parts, sample) for (x, parts), sample in pairs]

    scores = map_clients(sim.population, sim.honest, score_clients)
    counted = [index for index, client_scores in enumerate(scores) if client_scores]
    counts = np.array(sim.clients.counts)[sim.honest][counted]
    columns: Columns = {
        name: float(np.dot([scores[index][name] for index in counted], counts / counts.sum()))
        for name in next(filter(None, scores), ())
    }
    for name, examples in list_held_out_sets(sim):
        place = f"round {state.round_index}, {name} set"
        set_scores = _score_honest_clients(sim, models, examples, place)
        columns |= _convert_scores_to_columns(sim, name, set_scores)
    return columns


def _compute_train_loss_columns(
    sim: Simulation, x: Tensor, parts: LocalParts, examples: Examples
) -> dict[str, float]:
    """Return a model's `train_loss`, and the loss plus the L2 penalty if the run reports that too.

    The model has the shared parameters `x` [P] and the personal parameters and buffers `parts`. The
    result is {} if the loss ignores every target of the examples.
    """
    if (loss := _score_model(sim, x, parts, examples)["loss"]) is None:
        return {}
    if not reports_train_objective(sim):
        return {"train_loss": loss}
    return {"train_loss": loss, TRAIN_OBJECTIVE: loss + _compute_l2_term(sim, x, parts)}


def _sample_training_examples(sim: Simulation, clients: IntArray) -> Iterator[Examples]:
    """Yield a fixed random sample of each given honest client's examples, for its train loss."""
    x = sim.objective.x
    y = sim.objective.y
    limit = sim.evaluate.train_examples
    client_examples = {int(k): sim.clients.examples(int(k)) for k in sim.honest}
    fraction = min(1.0, limit / sum(map(len, client_examples.values()))) if limit else 1.0
    for client in clients.tolist():
        rows = client_examples[client]
        rng = create_generator(sim.seed, Purpose.EVALUATION, client)
        count = max(1, round(fraction * len(rows)))
        ids = np.sort(rng.choice(rows, count, replace=False)) if count < len(rows) else rows
        yield Examples(select_rows_keeping_lazy(x, ids), select_rows_keeping_lazy(y, ids))


def _score_model(
    sim: Simulation,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    error_label: str | None = None,
) -> Scores:
    """Evaluate one model on the examples, and return its scores by metric name.

    The model has the shared parameters `x` [P] and the personal parameters and buffers `parts`.
    `error_label` names the round and the set in error messages; None skips the custom metrics.
    """
    metrics = NO_METRICS if error_label is None else sim.metrics
    objective = sim.objective
    batch_size = sim.evaluate.batch_size
    label = error_label or ""
    if objective.task is None:
        graph = sim.once(_create_forward_graph)
        scores = score_model(
            objective, x, parts, examples, batch_size, sim.seed, metrics, label, graph
        )
    else:
        result = score_with_custom_forward(
            objective, x, parts, examples, batch_size, sim.seed, metrics, label
        )
        scores = result.values
    if error_label is None:
        return scores
    return scores | run_model_metrics_on_copies(sim, x, parts, examples, error_label)


def _create_forward_graph(sim: Simulation) -> ForwardGraph | None:
    """Create the run's graph of evaluations; None where a call of the model must not be skipped."""
    objective = sim.objective
    has_side_effects = objective.caches_in_eval or objective.writes.needs_watch
    if sim.start.is_cpu or has_side_effects or not isinstance(sim.runner, GraphRunner):
        return None
    status = sim.tracing
    return ForwardGraph(sim.runner, lambda: status.round_number == status.last_check_round)


def _average_scores(scores: Sequence[Scores]) -> Scores:
    """Return the mean of each metric over the models for which it is defined."""
    names = dict.fromkeys(name for one in scores for name in one)
    defined = {name: [s[name] for s in scores if s.get(name) is not None] for name in names}
    return {name: float(np.mean(values)) if values else None for name, values in defined.items()}  # type: ignore[arg-type]


def _convert_scores_to_columns(sim: Simulation, set_name: str, scores: Scores) -> Columns:
    """Turn the scores on the evaluation set `set_name` into metric columns, such as `test_loss`.

    A perplexity column is added if the run's loss defines one.
    """
    scores = add_perplexity(scores, sim.objective.loss, sim.objective.sample_targets)
    return prefix_score_names(set_name, scores)


def prefix_score_names(set_name: str, scores: Scores) -> Columns:
    """Prefix each score's name with the name of its set, as in test_loss."""
    return {f"{set_name}_{metric}": value for metric, value in scores.items()}


def get_evaluation_column_directions(sim: Simulation) -> dict[str, bool | None]:
    """Map the name of each metric that an evaluation reports to whether larger values are better.

    The value is None where that is unknown, as for metrics that are plain functions.
    """
    metrics = list_metric_directions(sim, has_evaluation_data=bool(sim.test or sim.validation))
    columns: dict[str, bool | None] = {"train_loss": BUILT_IN_DIRECTIONS["loss"]}
    if reports_train_objective(sim):
        columns[TRAIN_OBJECTIVE] = False
    for name, is_larger_better in metrics.items():
        columns[f"test_{name}"] = is_larger_better
    if sim.validation is not None:
        for name, is_larger_better in metrics.items():
            columns[f"validation_{name}"] = is_larger_better
    for name in list_client_score_names(sim, list_metric_directions(sim)):
        columns |= get_client_column_directions(sim.metrics, name)
    for extension in sim.extensions:
        columns |= extension.columns(sim)
    return columns


def check_needed_metrics_measurable(sim: Simulation, has_remote_clients: bool) -> None:
    """Raise ValueError if a setting depends on a metric column that this run cannot measure.

    The settings are the stopping criterion `goal.metric`, and the loss from which an adaptive
    schedule chooses the number of local steps.
    """
    period = sim.strategy.period
    empty_columns = list_unmeasurable_columns(sim, has_remote_clients)
    parts = "the personal parts of the model" if sim.has_personal else "the training examples"
    reason = f"is empty in every row, as {parts} stay on their machines"
    if sim.goal.is_set and sim.goal.metric in empty_columns:
        raise ValueError(
            f"goal.metric={sim.goal.metric} {reason}; use goal.metric=local_loss, the loss while"
            " clients train"
        )
    if period.column in empty_columns:
        name = type(period).__name__
        raise ValueError(f"{name} with loss={period.column} {reason}; use loss=local_loss")


def list_unmeasurable_columns(sim: Simulation, has_remote_clients: bool) -> tuple[str, ...]:
    """List the metric columns that stay empty, because the server lacks data or parameters.

    The training loss needs the clients' examples. If the clients run on other machines
    (`has_remote_clients`) and keep personal parameters there, the server cannot evaluate the model
    at all.
    """
    if sim.has_personal and has_remote_clients:
        return tuple(
            name for name in get_evaluation_column_directions(sim) if not name.startswith("client_")
        )
    if sim.train is not None:
        return ()
    return ("train_loss", TRAIN_OBJECTIVE) if reports_train_objective(sim) else ("train_loss",)


def reports_train_objective(sim: Simulation) -> bool:
    """Return whether the run reports `train_objective`, the training loss plus the L2 term.

    It does if there is an L2 term, and no extension has a column of that name.
    """
    if not sim.once(_sum_l2_coefficients):
        return False
    return not any(TRAIN_OBJECTIVE in extension.columns(sim) for extension in sim.extensions)


def _compute_l2_term(sim: Simulation, x: Tensor, parts: LocalParts) -> float:
    """Compute the L2 penalty: coefficient / 2 times the squared norm of the trained parameters.

    These are the shared parameters x [P] and the personal parameters in `parts`. The coefficient is
    `model.l2` plus all weight decay that is added to the gradients.
    """
    spec = sim.objective.spec
    trained = [*leaves(parts.personal)]
    # The shared vector may hold class prototypes or base layers, which no step decays.
    if not isinstance(sim.objective.in_context, NearClassMeans):
        trained += [tensor for name, tensor in spec.named(x).items() if name not in spec.held]
    return sim.once(_sum_l2_coefficients) / 2 * sum_squares(trained)


def sum_squares(tensors: Iterable[Tensor]) -> float:
    """Return the squared norm of all entries, computed in at least float32."""
    blocks = (block for tensor in tensors for block in tensor.detach().flatten().split(_BLOCK_SIZE))
    return float(sum(widen_to_float32(block).abs().square().sum() for block in blocks))


def _sum_l2_coefficients(sim: Simulation) -> float:
    """Return the run's total L2 coefficient: the setting `model.l2` plus coupled weight decay."""
    return float(sim.objective.l2 + sum_l2_weight_decay(sim.strategy))
