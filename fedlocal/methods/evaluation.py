"""Run a method's `evaluate` on the sets of a run, and name the columns of its results."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import nn

from fedlocal.data.lazy.sources import ExampleSet, OrderedBatches
from fedlocal.methods.errors import MethodError
from fedlocal.methods.hooks import HookCall
from fedlocal.methods.logs import as_number, average_over_clients
from fedlocal.methods.scoring import SCORING, Scoring
from fedlocal.methods.simulation import MethodSimulation, SetScores
from fedlocal.rounds.client_columns import Columns, pool_accuracy, summarize_clients
from fedlocal.rounds.directions import BUILT_IN, get_declared, infer_direction
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS
from fedlocal.rounds.evaluations.scoring import ClientScore, Scores
from fedlocal.rounds.metrics import ATTACK_SUCCESS

# Returns the model with its stored values, whatever the last evaluation did to it.
LoadModel = Callable[[], nn.Module]


def score_global(sim: MethodSimulation, number: int, load: LoadModel) -> Columns:
    """Return the columns of the global model after a round."""
    sets = {"train": sim.train, **_list_shared_sets(sim)}
    with sim.hooks.locate(call := HookCall("evaluate", number)):
        return _name_columns(_score_sets(sim, call, load, sets))


def score_client(sim: MethodSimulation, call: HookCall, load: LoadModel) -> SetScores:
    """Score a model on a client's test examples, and a client's own model on all other sets."""
    client, sets = call.client or 0, dict[str, ExampleSet | None]()
    if sim.keeps_models:
        sets = {"train": _select_share(sim, client), **_list_shared_sets(sim)}
    if sim.client_test is not None and client in sim.client_ids:
        rows = sim.client_test.rows[client]
        sets["client"] = ExampleSet(sim.client_test_source, rows) if len(rows) else None
    return _score_sets(sim, call, load, sets)


def average_client_models(sim: MethodSimulation, scores: Mapping[int, SetScores]) -> Columns:
    """Return the mean columns of the clients' models; the training loss is weighted by examples."""
    named = {client: _name_columns(own) for client, own in scores.items()}
    weighted = average_over_clients(named, sim.clients.counts)
    return average_over_clients(named) | {k: v for k, v in weighted.items() if k == "train_loss"}


def summarize_client_tests(sim: MethodSimulation, scores: Mapping[int, ClientScore]) -> Columns:
    """Return the columns client_*: statistics over the clients, each on its own test examples."""
    columns: Columns = {}
    for name in dict.fromkeys(name for one in scores.values() for name in one.values):
        values = [one.values.get(name) for one in scores.values()]
        columns |= summarize_clients(name, find_direction(sim, name), values)
        if (BUILT_IN | get_declared(sim.metrics.metrics)).get(name) is None:
            # An undeclared metric has these columns under every method, whatever its name.
            columns |= summarize_clients(name, None, values)
    states = [one.states["accuracy"] for one in scores.values() if one.states]
    if states and len(states) == len(scores):
        columns["client_accuracy_pooled"] = pool_accuracy(states)
    return columns


def find_direction(sim: MethodSimulation, name: str) -> bool | None:
    """Return whether larger values of a metric or of its column are better; None if unknown."""
    if name == ATTACK_SUCCESS and sim.triggered is not None:
        return False
    return infer_direction(name, get_declared(sim.metrics.metrics))


def _list_shared_sets(sim: MethodSimulation) -> dict[str, ExampleSet | None]:
    return {"test": sim.test, "validation": sim.validation, "attack": sim.triggered}


def _score_sets(
    sim: MethodSimulation, call: HookCall, load: LoadModel, sets: Mapping[str, ExampleSet | None]
) -> SetScores:
    return {
        name: _score_set(sim, call, load(), name, examples)
        for name, examples in sets.items()
        if examples is not None
    }


def _score_set(
    sim: MethodSimulation, call: HookCall, model: nn.Module, name: str, examples: ExampleSet
) -> ClientScore:
    metrics = NO_METRICS if name in ("train", "attack") else sim.metrics
    batches = OrderedBatches(examples, sim.evaluate.batch_size, sim.data.task.is_rowwise)
    scoring = Scoring(
        sim.data.task, batches.sizes, sim.loss, metrics, f"round {call.round}, {name} set"
    )
    token = SCORING.set(scoring)
    try:
        # Train mode first: some models clear there what they cache in eval mode.
        values = check_scores(sim.hooks.run(call, model.train().eval(), batches))
    finally:
        SCORING.reset(token)
    default = scoring.score or ClientScore({}, {})
    if "accuracy" not in default.states or values.get("accuracy") != default.values["accuracy"]:
        return ClientScore(values, {})
    return ClientScore(values, {"accuracy": default.states["accuracy"]})


def check_scores(result: Any) -> Scores:
    """Return what `evaluate` returned as floats; raise MethodError unless it is a dict of such."""
    if not isinstance(result, Mapping) or not all(str(name).isidentifier() for name in result):
        raise MethodError(
            f"it returned {repr(result)[:60]}; return a dict of numbers whose keys are identifiers,"
            " such as {'loss': 0.3, 'accuracy': 0.9}"
        )
    return {k: None if value is None else as_number(k, value) for k, value in result.items()}


def _name_columns(scores: SetScores) -> Columns:
    """Return the training loss, all test and validation metrics, and a backdoor's success."""
    attacked = scores.get("attack")
    success = {} if attacked is None else {ATTACK_SUCCESS: attacked.values.get("accuracy")}
    return {
        f"{set_name}_{name}": value
        for set_name, score in scores.items()
        for name, value in score.values.items()
        if set_name in ("test", "validation") or (set_name, name) == ("train", "loss")
    } | success


def _select_share(sim: MethodSimulation, client: int) -> ExampleSet | None:
    """Return a client's part of the examples on which the training loss is measured."""
    if sim.train is None:
        return None
    own, measured = np.sort(sim.clients.examples(client)), sim.train.rows
    rows = own[measured[np.searchsorted(measured, own) % len(measured)] == own]
    return ExampleSet(sim.train.source, rows if len(rows) else own[:1])
