"""Build the run of a `fedlocal.Method` from its definition."""

from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.evaluation_interval import fill_default_interval
from fedlocal.api.method_protocol import (
    apply_data_attack,
    check_method_subclass,
    check_method_supports_settings,
    complete_method_run_settings,
    create_update_converter,
)
from fedlocal.api.objective_setup import warn_of_ignored_lightning_hooks, warn_of_lost_eval_mode
from fedlocal.api.run_checks import (
    adapt_fitted_clock_to_run,
    check_batch_compatibility,
    check_clock_fits_client_count,
)
from fedlocal.api.run_data import move_datasets_to_device, open_run_datasets
from fedlocal.api.scoring_trial import ScoringDryRun
from fedlocal.api.task_trial import create_template_tensor, infer_task_and_loss
from fedlocal.data.arrays import as_tensor, match_device_and_float_dtype
from fedlocal.data.lazy.inputs import CollatedInputs, materialize_if_streamed
from fedlocal.data.lazy.sources import ExampleSet, Source
from fedlocal.methods.batches import TrainingData
from fedlocal.methods.clients import LocalClients
from fedlocal.methods.evaluation import is_higher_better
from fedlocal.methods.method import Method, overrides_hook
from fedlocal.methods.simulation import MethodSimulation
from fedlocal.objective.augment import Augment, DenseTargets, NoAugment, detect_per_pixel_targets
from fedlocal.objective.checks.dry_run import run_check_or_skip_on_oom
from fedlocal.objective.checks.gradient_check import ACCUMULATION_CHECK, check_micro_batch_gradients
from fedlocal.objective.checks.set_sample import select_batch_indices, select_diverse_batch
from fedlocal.objective.network.frozen import is_quantized
from fedlocal.objective.network.model import (
    check_model,
    copy_model_to_device,
    freeze_parameters,
    parse_dtype,
)
from fedlocal.rounds.attacks import DataAttack
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.evaluations.client_scores import select_evaluated_clients
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.scoring import sample_train_loss_examples
from fedlocal.rounds.extensions.attack import find_honest_example_indices, select_honest_clients
from fedlocal.rounds.extensions.availability import DropOut
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import (
    COST_FIELDS,
    Goal,
    KeepBest,
    choose_selection_column,
    resolve_min_max_mode,
)
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.slots.period import period_of
from fedlocal.utils.checks import check_integer
from fedlocal.utils.machine.device import check_model_fits_in_memory, pick_device
from fedlocal.utils.user_code import read_signature
from fedlocal.vectors.global_rng import use_global_seed

# Hooks that may change how batches and targets are passed to the model.
_BATCH_HANDLING_HOOKS = ("train", "evaluate", "setup_server", "setup_client")
# Enough for two micro-batches of different sizes.
_TRIAL_EXAMPLES = 3


@torch.inference_mode(False)
def prepare_method_simulation(
    problem: Problem, algorithm: Algorithm, environment: Environment, observation: Observation
) -> MethodSimulation:
    """Validate the definition of a `Method` run, and build its simulation on the device.

    No hook of the method is called.

    Raises:
        ValueError: The settings are incompatible; the message states the cause and the fix.
    """
    method = algorithm.strategy
    seed = algorithm.seed
    assert isinstance(method, Method)
    check_method_subclass(method)
    check_method_supports_settings(method, problem, algorithm, environment, observation)
    if method.epochs is None:
        check_integer("period (H)", method.period, 1)

    create_model = partial(_create_model, problem, pick_device(environment.device), seed)
    first_model = create_model(parse_dtype(environment.dtype), 0)
    like = create_template_tensor(first_model, pick_device(environment.device))
    warn_of_ignored_lightning_hooks(first_model, problem.forward, method)

    poisons_data = isinstance(environment.attack, DataAttack)
    data = open_run_datasets(problem, algorithm, observation, needs_xy_tensors=poisons_data)
    check_batch_compatibility(problem, algorithm, environment, data)
    clients = data.clients
    evaluate = data.evaluate
    protocol = complete_method_run_settings(algorithm, environment, clients)
    evaluated_ids = select_evaluated_clients(data.client_test, clients.here is None, evaluate, seed)
    sources = move_datasets_to_device(
        data, like, unsqueezes_targets=problem.loss is None and not problem.forward
    )
    source = sources["clients"]
    sets = {
        name: ExampleSet(sources[name], np.arange(len(sources[name].x)))
        for name in ("test", "validation")
        if name in sources
    }

    has_shared_model = isinstance(problem.model, nn.Module)
    has_hooks = not has_shared_model or overrides_hook(method, *_BATCH_HANDLING_HOOKS)
    if not has_hooks:
        warn_of_lost_eval_mode(first_model, lambda: create_model(like.dtype, 0).train())
    task, loss = infer_task_and_loss(
        first_model,
        sets=sources,
        data=data,
        problem=problem,
        observation=observation,
        has_hooks=has_hooks,
    )
    task = replace(task, micro_batches=algorithm.steps.accumulate)
    augment = algorithm.steps.augment
    scoring_trial = ScoringDryRun(
        model=first_model, loss=loss, task=task, sources=sources, data=data
    )

    train_loss_set = None
    if clients.here is None:
        rows = find_honest_example_indices(clients, protocol.attack).astype(np.int64)
        rows = sample_train_loss_examples(evaluate, rows, seed)
        train_loss_set = ExampleSet(source, rows)

    sim = MethodSimulation(
        method=method,
        model=first_model if has_shared_model else None,
        create_model=partial(create_model, parse_dtype(environment.dtype)),
        like=like,
        loss=loss,
        data=TrainingData(
            clients=clients,
            source=source,
            batch_size=data.batch_sizes,
            task=task,
            period=protocol.period or period_of(method.period, method.epochs),
            augment=augment,
            dense=_detect_per_pixel_targets(augment, source, loss),
        ),
        train=train_loss_set,
        test=sets.get("test"),
        validation=sets.get("validation"),
        client_test=data.client_test,
        client_test_source=sources.get("client_test", source),
        client_ids=select_honest_clients(evaluated_ids, protocol.attack),
        public=_move_public_inputs_to_device(problem.public, like, source),
        rounds=algorithm.rounds,
        max_steps=algorithm.max_steps,
        participation=algorithm.participation,
        seed=seed,
        population=LocalClients(),
        clock=environment.clock or Clock(),
        faults=environment.faults or DropOut(),
        guard=environment.guard or Guard(),
        evaluate=evaluate,
        metrics=CustomMetrics(observation.metrics, evaluate.strict),
        goal=observation.goal or Goal(),
        keep_best=None,
        origin=data.origin,
        protocol=protocol,
        batch_order=algorithm.choose_batch_order(),
        accepts_own_loaders=algorithm.batch_order == "auto",
        link=create_update_converter(protocol, first_model, like, seed),
        decision=scoring_trial.decide(observation.scoring),
    )
    _check_gradient_accumulation(sim)
    sim.faults.share(len(clients))
    check_clock_fits_client_count(sim.clock, len(clients))
    sim = adapt_fitted_clock_to_run(sim)
    checkpoint = observation.checkpoint or Checkpointing()
    sim = _resolve_monitored_metrics(apply_data_attack(sim), checkpoint)
    return fill_default_interval(sim, algorithm, data)


def _check_gradient_accumulation(sim: MethodSimulation) -> None:
    """Raise ValueError if splitting a sample batch into micro-batches changes its gradient.

    Nothing is checked without gradient accumulation, or if no client's data are on this machine.
    """
    task = sim.data.task
    client = next(iter(sim.clients.present), None)
    if task.micro_batches == 1 or client is None:
        return
    model = sim.create_model(client)
    model.train()

    def try_examples(count: int) -> None:
        read = partial(sim.data.source.read, select_diverse_batch(sim.clients, count))
        check_micro_batch_gradients(model, task, sim.loss, read, task.micro_batches)

    size = min(_TRIAL_EXAMPLES, int(sim.data.widths.max()))
    run_check_or_skip_on_oom(ACCUMULATION_CHECK, try_examples, size, least=2)


def _move_public_inputs_to_device(public: Any, like: Tensor, train_set: Source) -> Any:
    """Move the unlabeled inputs that the server and all clients share to the run's device.

    They get the floating-point dtype of `like`, and the image normalization of `train_set`.
    Anything but a tensor or a NumPy array is returned unchanged.
    """
    if not isinstance(public, Tensor | np.ndarray):
        return public
    inputs = match_device_and_float_dtype(
        as_tensor(materialize_if_streamed(public), "public"), like, "public"
    )
    return inputs if train_set.scale is None else train_set.scale.normalize(inputs)


def _create_model(
    problem: Problem, device: torch.device, seed: int, dtype: torch.dtype | None, client: int
) -> nn.Module:
    """Return a new initial model for a client, on the device, with chosen parameters frozen.

    `problem.model` is copied if it is a module. If it is a function of the client's id, it is
    called under the same `seed` for every client, so equal architectures get equal weights.
    """
    model: Any = problem.model
    if callable(model) and not isinstance(model, nn.Module | type):
        try:
            read_signature(model).bind(0)
        except TypeError as error:
            raise ValueError(
                f"model must be a torch.nn.Module, or a function of the client's id alone: {error}"
            ) from None
        with use_global_seed(seed % (1 << 32)):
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
        check_model_fits_in_memory(
            sum(one.nbytes for one in module.parameters() if not is_quantized(one))
        )
    placed = copy_model_to_device(module, device, dtype)
    freeze_parameters(placed, problem.options.frozen)
    placed.zero_grad()
    return placed


def _detect_per_pixel_targets(
    augment: Augment, train_set: Source, loss: Any
) -> DenseTargets | None:
    """Detect per-pixel targets, such as masks, that augmentation must move with their images.

    `loss` may name a target value for pixels outside the image. The result is None if the
    augmentation leaves the targets unchanged.

    Raises:
        ValueError: The batches are not (images, targets) pairs that `augment` supports.
    """
    if augment == NoAugment():
        return None
    sample = train_set.read(select_batch_indices(train_set, 2))
    is_pair = isinstance(sample, tuple | list) and len(sample) == 2
    if not (is_pair and all(isinstance(part, Tensor) for part in sample)):
        raise ValueError(
            f"augment={augment} needs batches (images, targets) of two tensors; transform other"
            " examples in their Dataset"
        )
    images, batch_targets = sample
    augment.check(images)
    targets = batch_targets if isinstance(train_set.x, CollatedInputs) else train_set.y
    return detect_per_pixel_targets(augment, images.shape[1:], targets, loss)


def _resolve_monitored_metrics(
    sim: MethodSimulation, checkpoint: Checkpointing
) -> MethodSimulation:
    """Return the run with the metrics that it monitors for stopping and for its best round.

    The stopping goal gets its default metric if it names none. The best round is chosen by
    `checkpoint.best`, or else by the metric of early stopping. For each monitored metric, the mode
    "auto" becomes "max" or "min".
    """
    column = sim.goal.column
    if sim.goal.metric is None and sim.goal.patience is not None:
        column = choose_selection_column(
            "goal.patience",
            column,
            has_validation=sim.validation is not None,
            has_classes=sim.decision.has_classes,
        )
    goal = replace(sim.goal, metric=column)
    if goal.column not in COST_FIELDS and (goal.is_set or goal.column != Goal().column):
        is_higher = is_higher_better(sim, goal.column)
        mode = resolve_min_max_mode("goal.metric", goal.column, goal.mode, is_higher)
        goal = replace(goal, mode=mode)
    best = None if goal.patience is None else KeepBest(goal.column, goal.mode)
    if checkpoint.best is not None:
        is_higher = is_higher_better(sim, checkpoint.best)
        mode = resolve_min_max_mode("checkpoint.best", checkpoint.best, checkpoint.mode, is_higher)
        best = KeepBest(checkpoint.best, mode)
    return replace(sim, goal=goal, keep_best=best)
