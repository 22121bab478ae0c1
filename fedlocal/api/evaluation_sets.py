"""Split off, check and place the examples that clients do not train on."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from fedlocal.api.definition import Observation, Problem
from fedlocal.data.clients import Clients
from fedlocal.data.examples import check_single, examples, place_examples
from fedlocal.data.held_out import HeldOut, hold_out
from fedlocal.data.loaders.class_lists import compare_dataset_classes
from fedlocal.objective import BuiltObjective, check_test
from fedlocal.rounds.evaluations.scoring import Evaluate, Examples
from fedlocal.rounds.extensions.server_training import split_root


class EvaluationSets(NamedTuple):
    """Sets of examples on the run's device; None for a set that the run lacks.

    root: The examples that the server trains on, as in FLTrust.
    """

    test: Examples | None
    validation: Examples | None
    client_test: HeldOut | None
    root: Examples | None


def place_sets(
    problem: Problem,
    pool: Clients,
    held_out: HeldOut | None,
    root: Any,
    built: BuiltObjective,
    seed: int,
) -> EvaluationSets:
    """Return the sets on the run's device, after a trial of each on the model.

    Args:
        problem: Gives the test and validation sets.
        pool: The clients with their training examples.
        held_out: The clients' test examples, if any.
        root: The server's examples, the number to take from the validation set, or None.
        built: The objective.
        seed: Seed of the run.
    """
    client_test = None if held_out is None else _place_client_test(held_out, pool, built)
    validation = _place_set(problem.validation, pool, built, "validation")
    if isinstance(root, int):
        root, validation = split_root(root, validation, seed)
    else:
        root = _place_set(root, pool, built, "root")
    return EvaluationSets(
        _place_set(problem.test, pool, built, "test"), validation, client_test, root
    )


def check_sets_exist(problem: Problem, observation: Observation, held_out: HeldOut | None) -> None:
    """Raise ValueError if fine-tuning or a metric lacks the examples to be evaluated on."""
    if held_out is not None:
        return
    if observation.evaluate is not None and observation.evaluate.fine_tune_steps:
        raise ValueError(
            "evaluate.fine_tune_steps is for the evaluation of clients; give evaluate.clients=true"
        )
    if observation.metrics and problem.test is None and problem.validation is None:
        raise ValueError(
            f"metrics {', '.join(observation.metrics)} have nothing to measure: there is no test"
            " set and no validation set; give one, or evaluate.clients=true"
        )


def compare_classes(problem: Problem) -> None:
    """Warn if the evaluation sets number their classes differently than the first client."""
    clients, tests = (
        each if isinstance(each, list | tuple) else ()
        for each in (problem.clients, problem.client_test)
    )
    compare_dataset_classes(
        {"client 0": next(iter(clients), None), "test": problem.test}
        | {"validation": problem.validation}
        | {f"client_test[{number}]": each for number, each in enumerate(tests)}
    )


def split_client_tests(
    pool: Clients, client_test: Sequence[Any] | HeldOut | None, evaluate: Evaluate, seed: int
) -> tuple[Clients, HeldOut | None]:
    """Return the clients with their training examples, and their held-out test examples."""
    if isinstance(client_test, HeldOut):
        return pool, client_test
    if client_test is not None:
        return pool, HeldOut.of(client_test, len(pool), pool.pixels)
    return hold_out(pool, evaluate.client_fraction, seed) if evaluate.clients else (pool, None)


def _place_client_test(held_out: HeldOut, pool: Clients, built: BuiltObjective) -> HeldOut:
    """Return the clients' test examples on the run's device, after a trial on the model."""
    objective = built.objective
    if held_out.x is pool.x and pool.here is not None:
        # The examples are on other machines.
        return held_out._replace(x=objective.x, y=objective.y)
    x, y = place_examples(held_out.x, held_out.y, objective.x, objective.y, "client_test")
    check_test(built, x, y, "client_test")
    return held_out._replace(x=x, y=y)


def _place_set(test: Any, pool: Clients, built: BuiltObjective, name: str) -> Examples | None:
    if test is None:
        return None
    x, y = built.objective.x, built.objective.y
    check_single(test, x, name)
    inputs, targets = place_examples(*examples(test, name, pool.pixels), x, y, name)
    check_test(built, inputs, targets, name)
    return Examples(inputs, targets)
