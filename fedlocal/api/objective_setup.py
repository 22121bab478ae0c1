"""Build the objective of a `Strategy` run: its model, loss, padding removal and scoring."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.api.run_data import EvaluationSets, RunData, move_datasets_to_device
from fedlocal.api.scoring_trial import ScoringDryRun
from fedlocal.api.task_trial import create_template_tensor, infer_task_and_loss
from fedlocal.data.clients.batches import BatchSize
from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.sources import Source
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.methods.method import Method, overrides_hook
from fedlocal.objective import BuiltObjective, Loss, Objective, build_objective
from fedlocal.objective.checks.dry_run import (
    compute_gradient_check_batch_limit,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.gradient_check import explain_inexact_accumulation
from fedlocal.objective.checks.trimming_check import is_sensitive_to_padding
from fedlocal.objective.loss_context import get_loss_name, takes_context
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.model import check_model, copy_model_to_device, parse_dtype
from fedlocal.objective.network.parameter_names import BATCH_NORMS
from fedlocal.objective.scoring.decision import Scoring
from fedlocal.objective.steps.micro_batches import needs_micro_batches
from fedlocal.objective.steps.target_weights import is_standard_cross_entropy
from fedlocal.rounds.extensions.columns import GRADIENT_COLUMNS, Diagnostics
from fedlocal.rounds.interfaces import FULL_BATCH_CHUNK_SIZE
from fedlocal.rounds.simulation import Simulation, tune_malloc_for_large_models
from fedlocal.runs.record.code import find_mentioned_names
from fedlocal.runtime import Distributed, Loop, Vmapped
from fedlocal.slots import Strategy
from fedlocal.slots.component import walk_fields
from fedlocal.slots.correction.chain import decay_of
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.machine.device import pick_device
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger, warn

log = get_logger(__name__)

# The hooks of a Lightning module that decide its training, and what takes their place.
_LIGHTNING_HOOKS = {
    "training_step": "the run's loss and forward define the loss",
    "configure_optimizers": "the method chooses the optimizer",
}

# A micro-batch has at most this many tokens and this many logits.
_MAX_TOKENS = 1 << 16
_MAX_LOGITS = 1 << 26
# A step holds the logits and their gradient, in float32 or a wider type.
_BYTES_PER_LOGIT = 8
_TRIAL_WINDOWS = 4
# Input bytes per step at or above which clients train in smaller groups.
_LARGE_INPUT_BYTES = 1 << 20


def build_run_objective(
    problem: Problem,
    algorithm: Algorithm,
    environment: Environment,
    observation: Observation,
    *,
    data: RunData,
    strategy: Strategy,
) -> BuiltObjective:
    """Set up what a `Strategy` run optimizes: its model, loss and training data on the device.

    The model and the loss are first checked on sample batches. The result also has the model's
    initial parameters.
    """
    task = None
    loss = problem.loss
    if problem.forward is not None or data.is_collated:
        task, loss = _infer_task_on_device(problem, environment, observation, data)
        # A `LossContext` has label counts.
        if takes_context(loss) and not task.has_labels:
            raise ValueError(
                f"loss={get_loss_name(loss)} reads a context, which needs each example's target in"
                " advance: the last entry of its tuple, or the Dataset's attribute `targets`"
            )
    if isinstance(problem.model, nn.Module) and pick_device(environment.device).type == "cpu":
        # The checks before training copy the model many times, so malloc should reuse such blocks.
        trained = (
            one for one in problem.model.parameters() if one.requires_grad and not is_lazy(one)
        )
        model_bytes = sum(one.numel() * one.element_size() for one in trained)
        num_clients = len(data.clients)
        # Few strategies keep more than four copies per client.
        tune_malloc_for_large_models(
            model_bytes, num_clients, lambda: 4 * num_clients * model_bytes
        )
    return build_objective(
        model=cast(nn.Module, problem.model),
        loss=loss,
        clients=data.clients,
        batch_size=data.batch_sizes,
        options=problem.options,
        steps=algorithm.steps,
        device=pick_device(environment.device),
        dtype=environment.dtype,
        exchanged=strategy.mixing.exchanges,
        adapters=strategy.adapters,
        copies_frozen=problem.copies_frozen,
        task=task,
        evaluation_size=data.evaluate.batch_size,
    )


def _infer_task_on_device(
    problem: Problem, environment: Environment, observation: Observation, data: RunData
) -> tuple[Task, Loss]:
    """Dry-run a copy of the model on the run's device, to choose and check the loss.

    This is needed for a user's `forward` function, and for batches that are not (x, y) tensors.

    Returns:
        The `Task`, which calls the model on such a batch, and the run's loss.
    """
    user_model = cast(nn.Module, problem.model)
    device = pick_device(environment.device)
    check_model(user_model)
    model = copy_model_to_device(
        user_model, device, parse_dtype(environment.dtype), user_model.parameters()
    )
    sources = move_datasets_to_device(data, create_template_tensor(model, device))
    return infer_task_and_loss(
        model, sets=sources, data=data, problem=problem, observation=observation
    )


def disable_unsafe_padding_trimming(objective: Objective, sets: EvaluationSets) -> Objective:
    """Return the objective without trimming of padded sequences if trimming changes outputs.

    Trimming cuts trailing padding off a batch to save computation. Its effect on the model is
    tested on the training examples and on each of the evaluation `sets`.
    """
    pairs = [(part.x, part.y) for part in (objective, *sets) if part is not None]
    if objective.trimming and is_sensitive_to_padding(objective.model, objective.trimming, pairs):
        return replace(objective, trimming=None)
    return objective


def attach_inferred_scoring(
    objective: Objective, sets: EvaluationSets, data: RunData, user_scoring: Scoring | None
) -> Objective:
    """Return the objective with a record of how metrics interpret its outputs and targets.

    The record says, for example, whether the task is classification and whether outputs are logits.
    Whatever `user_scoring` leaves open is inferred by running the model on sample batches.
    """
    placed = {"clients": objective, "validation": sets.validation, "test": sets.test}
    if data.client_test is not None and data.client_test.x is not data.clients.x:
        placed["client_test"] = sets.client_test
    sources = {
        name: Source(one.x, one.y, objective.scale)
        for name, one in placed.items()
        if one is not None
    }
    trial = ScoringDryRun(
        model=objective.model,
        loss=objective.loss,
        task=objective.task,
        sources=sources,
        data=data,
        trimming=objective.trimming,
    )
    return replace(objective, decision=trial.decide(user_scoring))


def check_parameter_writes(sim: Simulation) -> None:
    """Refuse a `forward` that modifies a parameter, if the run would discard that change."""
    names = sim.objective.writes.parameters
    strategy = sim.strategy
    if names and (sim.objective.private or strategy.sends_gradients or strategy.companion):
        refuse_deviation(
            "model_state",
            f"forward writes to the parameter {names[0]}, but such writes are lost with"
            " privacy=example, personalized models and methods that send gradients;"
            " compute a new tensor instead, for example with torch.nn.utils.parametrize",
        )


def warn_of_decay_without_grad(sim: Simulation) -> None:
    """Warn if weight decay shrinks a parameter that gets no gradient."""
    names = sim.objective.writes.unused
    # A loss with a context may read layers that the output does not depend on.
    if not names or sim.objective.in_context is not None:
        return
    decays = (getattr(part, "weight_decay", 0) for part in walk_fields(sim.strategy.inner))
    if any(decays) or decay_of(sim.strategy.correction):
        warn(
            f"the parameter {names[0]} got no gradient on a trial batch. Weight decay shrinks it"
            " in every step, whereas torch's optimizers skip such a parameter; freeze it if the"
            " model never uses it",
            stacklevel=2,
        )


def warn_of_lost_eval_mode(user_model: object, get_training_model: Callable[[], nn.Module]) -> None:
    """Warn if training switches a BatchNorm layer that the user put in eval mode to train mode.

    `get_training_model` returns the run's model in train mode, and is called only if needed.
    """
    layers = (
        user_model.named_modules()
        if isinstance(user_model, nn.Module) and user_model.training
        else ()
    )
    eval_names = {name for name, one in layers if isinstance(one, BATCH_NORMS) and not one.training}
    trained = get_training_model().named_modules() if eval_names else ()
    if name := next((name for name, one in trained if name in eval_names and one.training), ""):
        warn(
            f"the layer {name} is in eval mode, but local steps call model.train(). To keep its"
            " statistics, give buffers='frozen' or override train(); else call model.train() first",
            stacklevel=2,
        )


def warn_of_ignored_lightning_hooks(model: object, forward: object, strategy: object) -> None:
    """Warn if the model has PyTorch Lightning hooks that the run will not call.

    The hooks are `training_step` and `configure_optimizers`. A hook counts as called if its name
    occurs in the source of the user's `forward` function, or of a `Method` with its own `train`.
    """
    classes = [kind for kind in type(model).__mro__ if kind.__name__ != "LightningModule"]
    hooks = [name for name in _LIGHTNING_HOOKS if any(name in vars(kind) for kind in classes)]
    if not hooks:
        return
    used = find_mentioned_names(forward) | {getattr(forward, "__name__", "")}
    if isinstance(strategy, Method) and overrides_hook(strategy, "train"):
        mentions = find_mentioned_names(type(strategy))
        # Without any mention, the source is unknown.
        used |= {*hooks} if "fit" in mentions or not mentions else mentions
    if ignored := [name for name in hooks if name not in used]:
        log.warning(
            "the run does not call the model's %s: %s. To train with Lightning, call its Trainer in"
            " a fedlocal.Method; see docs/methods/training-code.md",
            " and ".join(ignored),
            "; ".join(_LIGHTNING_HOOKS[name] for name in ignored),
        )


def limit_vmap_for_large_image_batches(
    runtime: Any, objective: Objective, clients: Clients, batch_size: BatchSize
) -> Any:
    """Return a runtime that trains fewer clients at once if their image batches are large.

    If one client's batch has at least 1 MiB of float32 images, a vmapped runtime with
    `executor="auto"` is set to train clients one at a time on a CPU, where that is faster, and in
    chunks on a GPU. Otherwise a short run of a small model would hold many clients' images at once.
    In all other cases the runtime is unchanged.
    """
    batch_numel = int(clients.widths(batch_size or None).max()) * objective.x.shape[1:].numel()
    if objective.x.dim() < 4 or 4 * batch_numel < _LARGE_INPUT_BYTES:
        return runtime
    if isinstance(runtime, Distributed):
        return replace(
            runtime,
            inner=limit_vmap_for_large_image_batches(runtime.inner, objective, clients, batch_size),
        )
    if type(runtime) is not Vmapped or runtime.executor != "auto":
        return runtime
    return replace(runtime, executor="sequential" if objective.x.is_cpu else "chunked")


def split_oversized_text_batches(sim: Simulation) -> Simulation:
    """Return the run with gradient accumulation if its full batches of text are too large.

    This concerns language-model runs that take all token sequences of a client as one batch, for
    `batch_size=0` or a full gradient. If such a batch cannot be split into micro-batches, a warning
    is logged. Other runs are returned unchanged.

    Raises:
        ValueError: Such a batch cannot be split, and its logits do not fit into memory.
    """
    objective = sim.objective
    if not isinstance(objective.y, LazyWindows) or objective.private or objective.trimming:
        return sim
    context = objective.y.shape[1]
    vocabulary = int(objective.y.max()) + 1
    micro_batch_size = max(1, min(_MAX_TOKENS, _MAX_LOGITS // vocabulary) // context)
    windows = int(sim.clients.sizes.max())
    if not needs_micro_batches(windows, micro_batch_size):
        return sim
    has_large_chunks = needs_micro_batches(FULL_BATCH_CHUNK_SIZE, micro_batch_size)
    if not (cause := _find_large_batch_cause(sim, has_large_chunks)):
        return sim
    if not (reason := _find_micro_batching_obstacle(sim)):
        return replace(sim, objective=replace(objective, micro_batch=micro_batch_size))
    logit_bytes = _BYTES_PER_LOGIT * windows * context * vocabulary
    message = (
        f"{cause} takes all {windows:,} windows of a client as one batch, which may not fit into"
        f" memory: its logits need {logit_bytes / 1e9:.3g} GB, and its activations can need many"
        f" times that. The batch is not split into micro-batches: {reason}"
    )
    # A custom loss may do without logits.
    if (
        sim.start.is_cpu
        and is_standard_cross_entropy(objective.loss)
        and logit_bytes > read_available_memory()
    ):
        raise ValueError(f"{message}. Set a smaller dataset.max_tokens")
    log.warning("%s", message)
    return sim


def _find_large_batch_cause(sim: Simulation, has_large_chunks: bool) -> str:
    """Return why a language-model run would compute an oversized batch; "" if it would not.

    The run's largest client has too many token sequences for one forward pass. With
    `has_large_chunks`, so have the fixed-size chunks in which a full gradient is normally computed.
    """
    if sim.batch_size is None:
        return "batch_size=0"
    strategy = sim.strategy
    diagnostics = sim.find(Diagnostics)
    measures_gradients = diagnostics is not None and not GRADIENT_COLUMNS.isdisjoint(
        diagnostics.names
    )
    if not (
        strategy.reads_all_data or strategy.correction.needs_gradient_exchange or measures_gradients
    ):
        return ""
    is_random_in_training, _ = sim.objective.random
    # The conditions under which `build_chunked_full_batch` makes a single part.
    is_one_part = isinstance(sim.runtime, Loop) or is_random_in_training
    return "a full gradient" if has_large_chunks or is_one_part or not sim.can_pad else ""


def _find_micro_batching_obstacle(sim: Simulation) -> str:
    """Return why a batch cannot be split into micro-batches; "" if it can."""
    objective = sim.objective
    if objective.task is not None:
        return "forward gets whole batches"
    if objective.accumulate > 1:
        return ""
    _, is_random_in_eval = objective.random
    # A trial on a few windows cannot show that a custom loss is a mean: it may skip a rare token.
    if not is_standard_cross_entropy(objective.loss) or is_random_in_eval:
        return (
            "if the loss is a mean over targets, set accumulate=2 to allow any number of"
            " micro-batches"
        )
    rows = torch.arange(_TRIAL_WINDOWS, device=sim.start.device) % len(objective.y)
    return run_check_or_skip_on_oom(
        "that micro-batches give the gradient of the whole batch; this is assumed",
        lambda size: explain_inexact_accumulation(
            objective, sim.start, sim.initial_parts, rows[:size]
        ),
        min(_TRIAL_WINDOWS, compute_gradient_check_batch_limit(int(sim.widths.max()))),
        least=2,
        fallback="",
    )
