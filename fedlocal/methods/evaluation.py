"""Run a method's `evaluate` hook on the evaluation sets, and turn its scores into columns."""

from collections.abc import Callable, Mapping
from math import isclose
from operator import mul
from typing import Any

import numpy as np
from torch import nn

from fedlocal.data.lazy.sources import ExampleSet
from fedlocal.methods.hooks import HookCall
from fedlocal.methods.method import CURRENT_EVALUATION, EvaluationContext
from fedlocal.methods.participants import convert_metric_to_float
from fedlocal.methods.simulation import MethodSimulation, SetScores
from fedlocal.rounds.evaluations.batch_scores import BatchScorer
from fedlocal.rounds.evaluations.client_columns import Columns
from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS
from fedlocal.rounds.evaluations.model_metrics import compute_model_metrics
from fedlocal.rounds.evaluations.model_outputs import split_evaluation_batches
from fedlocal.rounds.evaluations.scoring import ClientScore, Scores, compute_perplexity
from fedlocal.rounds.evaluations.state_scores import prefix_score_names, sum_squares
from fedlocal.rounds.metrics import ATTACK_SUCCESS
from fedlocal.utils.checks import MethodError

# Returns the model with its stored values, whatever the last evaluation did to it.
LoadModel = Callable[[], nn.Module]
# Key of the L2 term among the scores on the training set.
_L2_TERM = "_l2_term"


def score_global_model(sim: MethodSimulation, round_number: int, load_model: LoadModel) -> Columns:
    """Evaluate the global model, which `load_model` returns, and return its metric columns."""
    sets = {"train": sim.train, **_get_global_evaluation_sets(sim)}
    call = HookCall("evaluate", round_number)
    with sim.hooks.locate_errors(call):
        return _flatten_scores_to_columns(_evaluate_on_datasets(sim, call, load_model, sets))


def evaluate_client_model(
    sim: MethodSimulation, call: HookCall, load_model: LoadModel
) -> SetScores:
    """Evaluate the model from `load_model` for the client `call.client`; return scores by set.

    The model is scored on the client's own test set, if any. If clients keep personal models, it is
    also scored on the client's training examples and the shared test, validation and backdoor sets.
    """
    client = call.client or 0
    sets = dict[str, ExampleSet | None]()
    if sim.keeps_models:
        sets["train"] = _select_train_loss_examples(sim, client)
        sets |= _get_global_evaluation_sets(sim)
    if sim.client_test is not None and client in sim.client_ids:
        rows = sim.client_test.rows[client]
        sets["client"] = ExampleSet(sim.client_test_source, rows) if len(rows) else None
    return _evaluate_on_datasets(sim, call, load_model, sets)


def average_client_scores(sim: MethodSimulation, scores: Mapping[int, SetScores]) -> Columns:
    """Average the personal models' metrics over clients; `train_*` are weighted by examples."""
    flattened = [*map(_flatten_scores_to_columns, scores.values())]
    aligned = sim.metrics.align_scores(flattened, ("test_", "validation_"))
    client_columns = dict(zip(scores, aligned, strict=True))
    weighted = average_over_clients(client_columns, sim.clients.counts)
    means = average_over_clients(client_columns)
    means |= {name: value for name, value in weighted.items() if name.startswith("train_")}
    if "perplexity" in sim.metrics.metrics or "perplexity" in sim.metrics.model_metrics:
        return means
    for name in ("test", "validation"):
        loss = means.get(f"{name}_loss")
        set_scores = [by_set[name].values for by_set in scores.values() if name in by_set]
        if loss is not None and all(map(_is_perplexity_exp_loss, set_scores)):
            means[f"{name}_perplexity"] = compute_perplexity(loss)
    return means


def average_over_clients(
    values: Mapping[int, Mapping[str, float | None]], weights: Any = None
) -> dict[str, float | None]:
    """Return the mean of each metric over the clients that report it, or None if none does.

    `values` and `weights` are indexed by client id; without `weights`, all clients count equally.
    """
    means: dict[str, float | None] = {}
    for name in dict.fromkeys(name for metrics in values.values() for name in metrics):
        reported = {
            k: value for k, metrics in values.items() if (value := metrics.get(name)) is not None
        }
        client_weights = [1.0 if weights is None else float(weights[client]) for client in reported]
        products = map(mul, client_weights, reported.values(), strict=True)
        means[name] = sum(products) / sum(client_weights) if reported else None
    return means


def _is_perplexity_exp_loss(scores: Scores) -> bool:
    """Return whether the scores have a perplexity that equals exp(loss).

    A custom `evaluate` hook may define it otherwise, for example per word instead of per token.
    """
    loss = scores.get("loss")
    perplexity = scores.get("perplexity")
    if loss is None or perplexity is None:
        return False
    return isclose(perplexity, compute_perplexity(loss), rel_tol=1e-5)


def is_higher_better(sim: MethodSimulation, metric_name: str) -> bool | None:
    """Return True if higher values of `metric_name` are better, and False if lower ones are.

    `metric_name` may also be a column name such as "test_accuracy". Return None if it is unknown.
    """
    if metric_name == ATTACK_SUCCESS and sim.triggered is not None:
        return False
    return sim.metrics.find_direction(metric_name)


def _get_global_evaluation_sets(sim: MethodSimulation) -> dict[str, ExampleSet | None]:
    """Return the evaluation sets that belong to no client: test, validation and backdoor."""
    return {"test": sim.test, "validation": sim.validation, "attack": sim.triggered}


def _evaluate_on_datasets(
    sim: MethodSimulation,
    call: HookCall,
    load_model: LoadModel,
    sets: Mapping[str, ExampleSet | None],
) -> SetScores:
    """Evaluate the model from `load_model` on each set that is not None; return scores by set."""
    return {
        name: _evaluate_on_dataset(sim, call, load_model, set_name=name, examples=examples)
        for name, examples in sets.items()
        if examples is not None
    }


def _evaluate_on_dataset(
    sim: MethodSimulation,
    call: HookCall,
    load_model: LoadModel,
    set_name: str,
    examples: ExampleSet,
) -> ClientScore:
    """Evaluate the model from `load_model` on `examples`, with the method's `evaluate` hook.

    `set_name` is the kind of set, such as "train" or "test", and `call` gives the round and the
    client. Configured metrics that take the model itself are added to the hook's scores. With
    coupled weight decay, the scores on the training set also include the L2 penalty.
    """
    metrics = NO_METRICS if set_name in ("train", "attack") else sim.metrics
    batches = split_evaluation_batches(sim.data.task, examples, sim.evaluate.batch_size)
    place = f"round {call.round}, {set_name} set"
    scorer = BatchScorer(
        task=sim.data.task,
        loss=sim.loss,
        decision=sim.decision,
        metrics=metrics,
        place=place,
        is_pooled=set_name == "client",
    )
    evaluation = EvaluationContext(scorer, batches.sizes)

    def load_for_evaluation() -> nn.Module:
        # Train mode first: some models clear there what they cache in eval mode.
        return load_model().train().eval()

    token = CURRENT_EVALUATION.set(evaluation)
    try:
        values = convert_scores_to_floats(sim.hooks.run(call, load_for_evaluation(), batches))
    finally:
        CURRENT_EVALUATION.reset(token)
    values |= compute_model_metrics(
        metrics, load_for_evaluation, batches, sim.seed, sim.device, place
    )
    if set_name == "train" and (decay := sim.protocol.coupled_decay):
        trained = (parameter for parameter in load_model().parameters() if parameter.requires_grad)
        values[_L2_TERM] = decay / 2 * sum_squares(trained)
    default = evaluation.score or ClientScore({}, {})
    # The default evaluation's states pool a metric across clients, unless the hook has returned
    # another value for it. Compare reprs, so that two NaNs are equal.
    changed = {k for k, v in default.values.items() if repr(values.get(k)) != repr(v)}
    valid = (k for k in default.states if changed.isdisjoint(metrics.list_score_names(k)))
    return ClientScore(values, {key: default.states[key] for key in valid})


def convert_scores_to_floats(result: Any) -> Scores:
    """Validate what a method's `evaluate` hook returned, and return it with floats as values.

    Raises:
        MethodError: The result is not a mapping from identifiers to single numbers or None.
    """
    if not isinstance(result, Mapping) or not all(str(name).isidentifier() for name in result):
        raise MethodError(
            f"it returned {repr(result)[:60]}; return a dict of numbers whose keys are identifiers,"
            " such as {'loss': 0.3, 'accuracy': 0.9}"
        )
    return {
        k: None if value is None else convert_metric_to_float(k, value)
        for k, value in result.items()
    }


def _flatten_scores_to_columns(scores: SetScores) -> Columns:
    """Flatten the scores of each evaluation set into one dict with keys such as `test_accuracy`.

    The training set gives only its loss and objective, and the backdoor set the attack's success
    rate. Scores on a client's own test set are omitted.
    """
    columns: Columns = {}
    for name, (values, _) in scores.items():
        if name == "train" and "loss" in values:
            loss = values["loss"]
            l2_term = values.get(_L2_TERM)
            columns["train_loss"] = loss
            if loss is not None and l2_term is not None:
                columns[TRAIN_OBJECTIVE] = loss + l2_term
        elif name == "attack":
            columns[ATTACK_SUCCESS] = values.get("accuracy")
        elif name in ("test", "validation"):
            columns |= prefix_score_names(name, values)
    return columns


def _select_train_loss_examples(sim: MethodSimulation, client: int) -> ExampleSet | None:
    """Return those of a client's examples that are in the set for measuring the training loss.

    If none is, the client's first example is used. Return None if the run has no such set.
    """
    if sim.train is None:
        return None
    client_rows = np.sort(sim.clients.examples(client))
    evaluated_rows = sim.train.rows
    positions = np.searchsorted(evaluated_rows, client_rows) % len(evaluated_rows)
    rows = client_rows[evaluated_rows[positions] == client_rows]
    return ExampleSet(sim.train.source, rows if len(rows) else client_rows[:1])
