"""Build the run of a `fedlocal.Method` from its definition."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from inspect import signature
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.evaluation_sets import check_sets_exist, compare_classes
from fedlocal.api.method_checks import check_method, check_settings_apply
from fedlocal.api.method_data import SetReader
from fedlocal.api.run_checks import check_clock
from fedlocal.data.clients import Clients, held_mask
from fedlocal.data.held_out import HeldOut, hold_out
from fedlocal.data.lazy.examples import Request
from fedlocal.methods.batches import TrainingData
from fedlocal.methods.clients import LocalClients
from fedlocal.methods.evaluation import find_direction
from fedlocal.methods.method import Method
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.methods.sources import ExampleSet, LazySource, Source, TensorSource
from fedlocal.objective import Loss
from fedlocal.objective.augment import Augment, DenseTargets, NoAugment
from fedlocal.objective.class_criteria import NOTHING, CrossEntropy
from fedlocal.objective.criteria import place_loss
from fedlocal.objective.dense_targets import dense_targets
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.network.model import as_dtype, check_model, freeze, place_model
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.evaluations.client_scores import evaluated_clients
from fedlocal.rounds.evaluations.extra_metrics import OwnMetrics
from fedlocal.rounds.evaluations.scoring import Evaluate, select_train_rows
from fedlocal.rounds.extensions.faults import DropOut
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import Goal, KeepBest, Mode
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.slots.period import period_of
from fedlocal.utils.checks import check_whole
from fedlocal.utils.device import pick_device
from fedlocal.utils.model_size import check_model_fits
from fedlocal.vectors.global_rng import seed_globals


@torch.inference_mode(False)
def prepare_method(
    problem: Problem, algorithm: Algorithm, environment: Environment, observation: Observation
) -> MethodSimulation:
    """Check that the groups of a run fit together, and put the run on its device.

    No hook of the method is called.

    Raises:
        ValueError: The groups are incompatible; the message states the cause and the fix.
    """
    method, seed = algorithm.strategy, algorithm.seed
    assert isinstance(method, Method)
    check_method(method)
    check_settings_apply(method, problem, algorithm, environment, observation)
    if method.epochs is None:
        check_whole("period (H)", method.period, 1)
    create_model = partial(_create_model, problem, pick_device(environment.device), seed)
    first = create_model(as_dtype(environment.dtype), 0)
    like = _find_like(first, pick_device(environment.device))
    pixels = problem.clients.pixels if isinstance(problem.clients, Clients) else None
    reader = SetReader(like, problem.stream, problem.workers, seed, pixels, problem.loss is None)
    clients, source = reader.read_clients(problem.clients)
    compare_classes(problem)
    evaluate = observation.evaluate or Evaluate()
    sample = next(source.iterate([Request(clients.examples(0)[:2])]))
    loss = _choose_loss(problem.loss, source, sample, first, like)
    clients, client_test, test_source = _split_client_tests(
        problem, reader, clients, source, evaluate
    )
    check_sets_exist(problem, observation, client_test)
    sim = MethodSimulation(
        method=method,
        model=first if isinstance(problem.model, nn.Module) else None,
        create_model=partial(create_model, as_dtype(environment.dtype)),
        like=like,
        loss=loss,
        data=_plan_batches(method, algorithm, clients, source, sample, loss),
        train=_select_train_set(clients, source, evaluate, seed),
        test=reader.read_set(problem.test, "test", source),
        validation=reader.read_set(problem.validation, "validation", source),
        client_test=client_test,
        client_test_source=test_source,
        client_ids=evaluated_clients(client_test, clients.here is None, evaluate, seed),
        public=reader.read_public(problem.public),
        rounds=algorithm.rounds,
        participation=algorithm.participation,
        seed=seed,
        population=LocalClients(),
        clock=environment.clock or Clock(),
        faults=environment.faults or DropOut(),
        guard=environment.guard or Guard(),
        evaluate=evaluate,
        metrics=OwnMetrics(observation.metrics, evaluate.strict),
        goal=observation.goal or Goal(),
        keep_best=None,
    )
    sim.faults.share(len(clients))
    check_clock(sim.clock, len(clients))
    return _resolve_goal(sim, observation.checkpoint or Checkpointing())


def _plan_batches(
    method: Method, algorithm: Algorithm, clients: Clients, source: Source, sample: Any, loss: Any
) -> TrainingData:
    """Return the training data; a client's `DataLoader` keeps its batch size."""
    sets = source.examples.sets if isinstance(source, LazySource) else ()
    sizes = {client: one.batch_size for client, one in enumerate(sets) if one.batch_size}
    has_only_loaders = len(sizes) == len(clients)
    return TrainingData(
        clients=clients,
        source=source,
        batch_size=max(sizes.values()) if has_only_loaders else algorithm.batch_size or None,
        loader_sizes=sizes,
        period=period_of(method.period, method.epochs),
        augment=algorithm.steps.augment,
        dense=_check_augment(algorithm.steps.augment, source, sample, loss),
    )


def _create_model(
    problem: Problem, device: torch.device, seed: int, dtype: torch.dtype | None, client: int
) -> nn.Module:
    """Return a new initial model of a client; equal architectures get equal weights."""
    model: Any = problem.model
    if callable(model) and not isinstance(model, nn.Module | type):
        _check_takes_id(model)
        with seed_globals(seed % (1 << 32)):
            torch.default_generator.manual_seed(seed)
            model = model(client)
        if not isinstance(model, nn.Module):
            raise ValueError(
                f"model({client}) returned a {type(model).__name__}; a function of the client's id"
                " must return a torch.nn.Module"
            )
    check_model(model)
    module = cast(nn.Module, model)
    if device.type == "cpu":
        check_model_fits(sum(one.nbytes for one in module.parameters()))
    placed = place_model(module, device, dtype)
    freeze(placed, problem.options.frozen)
    placed.zero_grad()
    return placed


def _check_takes_id(function: Callable[..., Any]) -> None:
    try:
        signature(function).bind(0)
    except TypeError as error:
        raise ValueError(
            f"model must be a torch.nn.Module, or a function of the client's id alone: {error}"
        ) from None


def _find_like(model: nn.Module, device: torch.device) -> Tensor:
    """Return an empty tensor with the dtype of the first trained parameter, on the device."""
    numbers = [one for one in model.parameters() if one.is_floating_point()]
    trained = [one for one in numbers if one.requires_grad] or numbers
    return torch.empty(0, dtype=trained[0].dtype if trained else None, device=device)


def _choose_loss(
    given: Loss | None, source: Source, sample: Any, model: nn.Module, like: Tensor
) -> Callable[..., Tensor]:
    """Return the loss on the device; without one, choose it by the targets."""
    targets = sample[-1] if isinstance(sample, tuple | list) else None
    targets = source.y if isinstance(source, TensorSource) else targets
    if given is not None:
        return _fit_class_weights(place_loss(given, like), source, sample, model)
    if isinstance(targets, Tensor) and targets.is_floating_point():
        # Cross-entropy refuses classes that are floats, with a message that names the fix.
        are_classes = isinstance(source, TensorSource) and ((targets == 0) | (targets == 1)).all()
        return cross_entropy if are_classes else compute_squared_error
    is_mask = isinstance(targets, Tensor) and targets.dim() > 2
    return CrossEntropy(ignore_index=NOTHING, class_dim=1) if is_mask else cross_entropy


def compute_squared_error(output: Tensor, target: Tensor) -> Tensor:
    """Return `squared_error`, for which [batch] and [batch, 1] are the same shape."""
    return squared_error(*(one[:, None] if one.dim() == 1 else one for one in (output, target)))


def _fit_class_weights(loss: Any, source: Source, sample: Any, model: nn.Module) -> Any:
    """Return the loss, with balanced class weights computed from all targets."""
    if not (isinstance(loss, CrossEntropy) and loss.class_weights == "balanced"):
        return loss
    if isinstance(source, TensorSource):
        with torch.no_grad():
            output = place_model(model, source.y.device, None).eval()(sample[0])
        if isinstance(output, Tensor):
            loss.fit(output, source.y)
            return loss
    raise ValueError(
        "class_weights='balanced' needs all targets as a tensor, and a model that returns logits;"
        " give the weights as a list"
    )


def _check_augment(augment: Augment, source: Source, sample: Any, loss: Any) -> DenseTargets | None:
    """Return how an augmentation moves the targets; raise ValueError unless batches are images."""
    if augment == NoAugment():
        return None
    is_pair = isinstance(sample, tuple | list) and len(sample) == 2
    if not (is_pair and all(isinstance(part, Tensor) for part in sample)):
        raise ValueError(
            f"augment={augment} needs batches (images, targets) of two tensors; transform other"
            " examples in their Dataset"
        )
    augment.check(sample[0])
    targets = source.y if isinstance(source, TensorSource) else sample[1]
    return dense_targets(augment, sample[0].shape[1:], targets, loss)


def _split_client_tests(
    problem: Problem, reader: SetReader, clients: Clients, source: Source, evaluate: Evaluate
) -> tuple[Clients, HeldOut | None, Source]:
    """Return the clients with their training examples, their test examples, and their source."""
    given = problem.client_test
    if isinstance(given, HeldOut):
        return clients, given, reader.place(given.x, given.y, "client_test")
    if given is not None:
        return clients, *reader.read_client_tests(given, len(clients))
    if evaluate.clients:
        return *hold_out(clients, evaluate.client_fraction, reader.seed), source
    return clients, None, source


def _select_train_set(
    clients: Clients, source: Source, evaluate: Evaluate, seed: int
) -> ExampleSet | None:
    """Return the examples that the training loss is measured on; None if they are elsewhere."""
    if clients.here is not None:
        return None
    return ExampleSet(source, select_train_rows(evaluate, np.flatnonzero(held_mask(clients)), seed))


def _resolve_goal(sim: MethodSimulation, checkpoint: Checkpointing) -> MethodSimulation:
    """Return the run with its goal's metric and mode, and the column of the best round."""
    goal = replace(sim.goal, metric=sim.goal.column)
    if goal.is_set or goal.column != Goal().column:
        goal = replace(goal, mode=_resolve_mode(sim, "goal.metric", goal.column, goal.mode))
    best = None if goal.patience is None else KeepBest(goal.column, goal.mode)
    if checkpoint.best is not None:
        mode = _resolve_mode(sim, "checkpoint.best", checkpoint.best, checkpoint.mode)
        best = KeepBest(checkpoint.best, mode)
    return replace(sim, goal=goal, keep_best=best)


def _resolve_mode(sim: MethodSimulation, key: str, column: str, mode: Mode) -> Mode:
    if mode != "auto":
        return mode
    if (is_larger := find_direction(sim, column)) is None:
        group = key.partition(".")[0]
        raise ValueError(
            f"{key}={column}: the name does not say whether larger values are better; give"
            f" {group}.mode=max or {group}.mode=min"
        )
    return "max" if is_larger else "min"
