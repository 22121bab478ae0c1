"""Construction of a run's objective from a user's model and loss, or a one-line refusal."""

import warnings
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.arrays import place_like
from fedlocal.data.clients import Clients
from fedlocal.data.target_check import check_indices, check_targets
from fedlocal.objective.accumulation_check import check_accumulation
from fedlocal.objective.accuracy import function_of, ignored_target
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.class_criteria import NOTHING, CrossEntropy
from fedlocal.objective.class_means import with_class_means
from fedlocal.objective.context_argument import takes_context, tell_of_own, without_context
from fedlocal.objective.criteria import Criterion
from fedlocal.objective.criteria import place_loss as on_device
from fedlocal.objective.dense_targets import dense_targets
from fedlocal.objective.dry_run import DryRun, deep_copy
from fedlocal.objective.gradient_check import check_gradient
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import Layout
from fedlocal.objective.loss_context import (
    layers_of,
    loss_in_trials,
)
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.model import (
    as_dtype,
    check_kept,
    check_model,
    check_parameters,
    freeze,
    in_train_mode,
    share_tensors,
    split,
)
from fedlocal.objective.model import (
    place_model as placed_model,
)
from fedlocal.objective.model_traits import Traits, inspect
from fedlocal.objective.objective import Loss, Objective
from fedlocal.objective.options import Buffers, ModelOptions, StepOptions
from fedlocal.objective.rowwise_check import WIDTHS, is_rowwise
from fedlocal.objective.trimming import Trimming
from fedlocal.objective.trimming_check import trimming_of
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.mixing import ClassMeans
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.model_size import check_model_fits
from fedlocal.vectors.trees import BufferSpec

# Number of examples in the trial before the first round.
NUM_TRIAL_EXAMPLES = 8
# Examples of a trial with `accumulate`: enough for two parts of different sizes.
FEWEST_TRIAL_EXAMPLES = 3
# Copies of the trained parameters that every run makes; most make 15 to 30.
FEWEST_COPIES = 6


class Start(NamedTuple):
    """The objective of a run, and the vectors that it starts from.

    shared: Shared parameters, [P].
    own: Personal parameters and changing buffers.
    """

    objective: Objective
    shared: Tensor
    own: LocalParts


def objective_of(
    model: nn.Module,
    loss: Loss | None,
    clients: Clients,
    batch_size: int | None,
    options: ModelOptions,
    steps: StepOptions,
    device: torch.device,
    dtype: torch.dtype | str | None,
    exchanged: ClassMeans | None = None,
    adapters: Adapters | None = None,
) -> Start:
    """Copy a model to its device, split its tensors and try it on one batch.

    Without a loss it is chosen by the targets: see `_usual_loss`. Where clients exchange means of
    classes in place of parameters, all parameters are personal.

    Raises:
        ValueError: Model, loss or options cannot be computed right; the message says why.
    """
    check_model(model)
    dtype = as_dtype(dtype)
    model = placed_model(model, device, dtype)
    freeze(model, options.frozen)
    check_parameters(model)
    adapted = () if adapters is None else adapters.prepare(model)
    shared, personal = split(model, options.personal)
    shared = replace(shared, adapters=adapted)
    named = dict(model.named_parameters())
    like = named[shared.names[0]]
    check_kept(like.dtype)
    if like.is_cpu:
        check_model_fits((shared.size + personal.size) * like.element_size(), FEWEST_COPIES)
    x, y = place_like(clients.x, like, "x"), place_like(clients.y, like, "y")
    scale = None if clients.pixels is None else clients.pixels.scale(like)
    placed: Any = None if loss is None else on_device(loss, like)
    is_plain = exchanged is None and steps.augment == NoAugment()
    trimming = trimming_of(model, placed, x, y) if is_plain else None

    def examples(rows: IntArray) -> tuple[Tensor, Tensor]:
        ids = torch.from_numpy(rows).to(x.device)
        return _trimmed(trimming, x[ids] if scale is None else scale.numbers(x[ids]), y[ids])

    def tried(rows: IntArray) -> tuple[Tensor, Tensor]:
        return examples(rows[: _trial_size(steps.accumulate)])

    steps.augment.check(examples(np.arange(1))[0])
    few = np.arange(min(len(x), _trial_size(steps.accumulate)))
    if placed is None:
        placed = _usual_loss(model, examples(few)[0], y)
        y = y[:, None] if placed is squared_error and y.dim() == 1 else y
    if placed is cross_entropy and y.dim() > 2:
        placed = _loss_of_masks(model, *examples(few))
    criterion: Loss = without_context(placed)
    tell_of_own(placed)
    first = DryRun(deep_copy(model).eval(), criterion, *examples(few))
    with torch.no_grad():
        _check_all_targets(criterion, first, y)
    traits, still = _tried(model, criterion, clients, batch_size, tried, options.buffers)
    _check_real(traits.changed, model)
    # Outputs that are drawn at random depend on the batch as well.
    rowwise = not traits.random[1] and is_rowwise(
        deep_copy(model).eval(), _probe(clients, examples)
    )
    in_context = placed if takes_context(placed) else None
    if exchanged is not None:
        in_context = with_class_means(model, placed, exchanged, *examples(few))
        shared, personal = split(model, shared.names + personal.names)
        named = dict(model.named_parameters())
    layout = Layout(shared, personal, BufferSpec.from_names(traits.changed, model))
    objective = Objective(
        model=in_train_mode(model, still),
        evaluated=share_tensors(model).eval(),
        loss=criterion,
        x=x,
        y=y,
        layout=layout,
        l2=options.l2 or _own_l2(model),
        scale=scale,
        augment=steps.augment,
        precision=steps.precision,
        clip_norm=steps.clip_norm,
        random=traits.random,
        unkeyed=traits.unkeyed,
        rowwise=rowwise,
        in_context=in_context,
        trimming=trimming if rowwise and not traits.changed and not traits.unkeyed else None,
        dense=dense_targets(steps.augment, x.shape[1:], y, in_context or placed),
    )
    objective.check(like.dtype)
    if shared.held and objective.l2 and steps.clip_norm is not None:
        raise ValueError(
            f"l2={objective.l2:g} would count the base layers of this method in the gradient that"
            " clip_norm clips; give the strategy a weight_decay instead"
        )
    named |= dict(model.named_buffers())
    own = LocalParts(
        personal.flat(named, like) if personal.names else (),
        layout.buffers.flat(named, like) if traits.changed else (),
    )
    start = Start(objective, shared.flat(named, like), own)
    check_gradient(*start, torch.from_numpy(few).to(x.device))
    if steps.accumulate > 1:
        start = start._replace(objective=replace(objective, accumulate=steps.accumulate))
        check_accumulation(*start, torch.from_numpy(_spread(clients, len(few))).to(x.device))
    return start if objective.in_context is None else _tried_in_context(start, *examples(few))


def _trimmed(trimming: Trimming | None, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return the examples of a trial, without the padding that they all have."""
    if trimming is None:
        return inputs, targets
    length = trimming.length_of(targets)
    return inputs[:, :length].contiguous(), targets[:, :length].contiguous()


def _trial_size(accumulate: int) -> int:
    """Return the number of examples in a trial, which shall not need the memory that parts save."""
    return NUM_TRIAL_EXAMPLES if accumulate == 1 else FEWEST_TRIAL_EXAMPLES


def _spread(clients: Clients, count: int) -> IntArray:
    """Return examples from the first client in this process to the last; one's own may be alike."""
    chunks = [chunk for k in clients.present for chunk in clients.chunks[k]]
    held = np.concatenate(chunks or [np.zeros(1, int)])
    return held[np.linspace(0, len(held) - 1, count).astype(int)]


def _tried_in_context(start: Start, inputs: Tensor, targets: Tensor) -> Start:
    """Try the loss with a context; return the run with what it draws there.

    Raises:
        ValueError: It fails, or does what no run can repeat.
    """
    objective, x, own = start
    assert objective.in_context is not None
    known = objective.known_in_trials(x, x, own)
    with layers_of(objective.model) as layers:
        parameters = objective.layout.trained(x, own.personal)
        loss = loss_in_trials(objective.in_context, known, layers, parameters)
        traits = inspect(objective.model, loss, inputs, targets)
    random = objective.random[0] or traits.random[0], objective.random[1]
    unkeyed = objective.unkeyed or traits.unkeyed
    return start._replace(objective=replace(objective, random=random, unkeyed=unkeyed))


def _usual_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Loss:
    """Return squared error for numbers of the output's shape, and cross-entropy for all else.

    Numbers 0 and 1 are classes, which cross-entropy refuses as numbers, with the fix.
    """
    with torch.no_grad():
        output = DryRun(deep_copy(model).eval(), cross_entropy, inputs, targets).output()
    column = targets[:, None] if targets.dim() == 1 else targets
    if not targets.is_floating_point() or column.shape[1:] != output.shape[1:]:
        return cross_entropy
    return cross_entropy if bool(((targets == 0) | (targets == 1)).all()) else squared_error


def _loss_of_masks(model: nn.Module, inputs: Tensor, targets: Tensor) -> Loss:
    """Return a cross-entropy for scores [B, C, H, W] if only these fit the targets [B, H, W]."""
    with torch.no_grad():
        shape = DryRun(deep_copy(model).eval(), cross_entropy, inputs, targets).output().shape
    if targets.is_floating_point() or shape[2:] != targets.shape[1:]:
        return cross_entropy
    if shape[:-1] != targets.shape:
        return CrossEntropy(ignore_index=NOTHING, class_dim=1)
    warnings.warn(
        f"the classes are taken to be the last dimension of the model's output {[*shape]}; if they"
        " are its channels, use loss=cross_entropy loss.class_dim=1, or CrossEntropy(class_dim=1)",
        stacklevel=5,
    )
    return cross_entropy


def _own_l2(model: nn.Module) -> float:
    """Return the attribute `l2` of a model if it is a positive number, with a warning; else 0."""
    value = getattr(model, "l2", None)
    number = float(value) if isinstance(value, Real) and not isinstance(value, bool) else 0.0
    if not 0 < number < float("inf"):
        return 0.0
    warnings.warn(
        f"the model's attribute l2={value} adds l2 / 2 |parameters|^2 to the objective; say"
        f" simulate(l2={value}) instead, model.l2={value} on the command line, and rename the"
        " attribute if it means something else",
        FutureWarning,
        stacklevel=5,
    )
    return number


def _check_real(changed: tuple[str, ...], model: nn.Module) -> None:
    for name in changed:
        if model.get_buffer(name).is_complex():
            raise ValueError(
                f"forward changes the buffer {name}, which is complex, and vectors are real; keep"
                " it as [..., 2] and use torch.view_as_complex, or take buffers='frozen'"
            )


def check_test(start: Start, x: Tensor, y: Tensor, name: str = "test") -> None:
    """Check all test targets against the model's output, and try the loss on the first examples.

    Args:
        start: The run.
        x: Test inputs, kept like those of the run, [n, ...].
        y: Test targets, [n, ...].
        name: Name of the set in messages.

    Raises:
        ValueError: Model or loss cannot take them.
    """
    objective, loss = start.objective, start.objective.loss
    model, count = deep_copy(objective.evaluated), _trial_size(objective.accumulate)
    first = _trimmed(objective.trimming, objective.normalise(x[:count]), y[:count])
    dry_run = DryRun(model, loss, *first)
    try:
        with torch.no_grad():
            # A copy: balanced weights are those of the training examples.
            _check_all_targets(deepcopy(loss) if isinstance(loss, Criterion) else loss, dry_run, y)
        dry_run.trial()
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from error


def _check_all_targets(loss: Loss, dry_run: DryRun, targets: Tensor) -> None:
    """Check all targets of a set, in windows as long as the trial's examples if it trims."""
    output = dry_run.output()
    if dry_run.targets.shape[1:] == targets.shape[1:]:
        _check_targets(loss, output, targets)
        return
    length, context = dry_run.targets.shape[1], targets.shape[1]
    for first in range(0, context, length):
        _check_targets(loss, output, targets.narrow(1, min(first, context - length), length))


def _check_targets(loss: Loss, output: Tensor, targets: Tensor) -> None:
    """Check targets against the model's output, for losses whose targets are known."""
    if isinstance(loss, Criterion):
        loss.fit(output, targets)
    elif loss is cross_entropy:
        check_targets(output.shape, targets)
    elif _takes_indices(loss):
        ignored = ignored_target(loss)
        check_indices(output.shape, targets, -100 if ignored is None else ignored)


def _takes_indices(loss: Loss) -> bool:
    """Return whether the loss is one of torch's for class indices."""
    functions = (F.cross_entropy, F.nll_loss)
    return isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or function_of(loss) in functions


def _tried(
    model: nn.Module,
    loss: Loss,
    clients: Clients,
    batch_size: int | None,
    pool: Callable[[IntArray], tuple[Tensor, Tensor]],
    buffers: Buffers,
) -> tuple[Traits, tuple[str, ...]]:
    """Return the traits of the model, and the names of its modules that stay in eval mode."""
    here = clients.present
    widths = clients.widths(batch_size)[here]
    rows = (
        _first_examples(clients, here[widths.argmax()], NUM_TRIAL_EXAMPLES)
        if len(here)
        else np.zeros(NUM_TRIAL_EXAMPLES, int)
    )
    given, still = pool(rows) if len(here) else _drawn(*pool(rows)), ()
    traits = inspect(in_train_mode(model, still), loss, *given)
    if buffers == "frozen" and traits.changed:
        still = tuple(dict.fromkeys(name.rpartition(".")[0] for name in traits.changed))
        traits = inspect(in_train_mode(model, still), loss, *given)
    if len(here) and widths.min() < len(rows):
        smallest = here[widths.argmin()]
        rows = _first_examples(clients, smallest, widths.min())
        _check_smallest(in_train_mode(model, still), loss, smallest, pool(rows))
    return traits, still


def _first_examples(clients: Clients, client: int, count: int) -> IntArray:
    """Return the first `count` examples of a client, without a copy of all of them."""
    return np.concatenate([chunk[:count] for chunk in clients.chunks[client]])[:count]


def _probe(clients: Clients, pool: Callable[[IntArray], tuple[Tensor, Tensor]]) -> Tensor:
    """Return inputs of examples that are in this process, or random ones where none are."""
    if clients.here is None:
        return pool(np.arange(min(len(clients.x), max(WIDTHS))))[0]
    if not clients.here:
        return _drawn(*pool(np.zeros(max(WIDTHS), int)))[0]
    return pool(np.concatenate([clients.examples(k) for k in clients.here])[: max(WIDTHS)])[0]


def _drawn(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Draw examples in place of those that other machines hold: zeros may hide what changes."""
    if not x.is_floating_point():
        return x, y
    generator = torch.Generator().manual_seed(NUM_TRIAL_EXAMPLES)
    return torch.randn(x.shape, generator=generator, dtype=x.dtype).to(x), y


def _check_smallest(
    model: nn.Module, loss: Loss, client: int, given: tuple[Tensor, Tensor]
) -> None:
    """Raise ValueError, with the client's number, if its batch is too small for the model."""
    try:
        DryRun(deepcopy(model), loss, *given).trial()
    except ValueError as error:
        advice = "; give every client more examples, or use a model and a loss that take so few"
        known = "; " in str(error)
        raise ValueError(
            f"client {client} has batches of {len(given[0])}: {error}{'' if known else advice}"
        ) from error
