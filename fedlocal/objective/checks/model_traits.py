"""Detect the properties of a user's model and loss on one batch before the first round.

The properties are the buffers that `forward` changes and the random functions that it calls. A
model or loss that a run cannot compute correctly raises a one-line ValueError.
"""

import pickle
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import (
    TRIAL_SEED,
    DryRun,
    DryRunResult,
    check_loss_broadcasting,
    suppress_errors_except_oom,
    translate_user_errors,
)
from fedlocal.objective.checks.tolerances import has_only_rounding_noise
from fedlocal.objective.layout import is_buffer_resized
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import (
    compute_frozen_checksums,
    find_changed_frozen_parameter,
    find_shareable_frozen_parameters,
)
from fedlocal.objective.network.model import copy_model_sharing_frozen
from fedlocal.objective.network.upcasting import list_computing_dtypes
from fedlocal.objective.network.writes import IN_PLACE_ADVICE, are_identical
from fedlocal.objective.precision import call_in_at_least_float32, use_full_precision
from fedlocal.objective.randomness.random_ops import has_keyed_implementation
from fedlocal.objective.randomness.seeding import (
    GlobalRngUseDetector,
    Randomness,
    use_seeded_global_generators,
)
from fedlocal.utils.machine.device import use_cudnn_determinism

# Number of inspections in which a global random state has to change before the model is refused.
# Other threads, such as Flower's connections, may also draw from the global generators.
_ATTEMPTS = 3


class ModelTraits(NamedTuple):
    """The buffers that a model changes, and the random numbers that it or its loss draws.

    Attributes:
        changed: Names of the buffers that `forward` changes in train mode.
        random: Whether the model or the loss draws random numbers, in train and in eval mode.
        unkeyed: Name of a random function that the model or the loss calls, and that fedlocal
            cannot replace by a pure function of a random key; "" if there is none.
    """

    changed: tuple[str, ...]
    random: Randomness
    unkeyed: str


class DetachedLoss(ValueError):
    """Raised if the loss of a batch does not depend on any trained parameter."""


def inspect_model(
    model: nn.Module,
    loss: Callable[[Tensor, Tensor], Tensor],
    inputs: Tensor,
    targets: Tensor,
    task: Task | None = None,
) -> ModelTraits:
    """Validate a model and a loss on one batch; detect changing buffers and use of randomness.

    The arguments are those of `DryRun`. The model must be in train mode, and is not changed.

    Raises:
        ValueError: The model or the loss fails, or is not reproducible; the message says why.
    """
    dry_run = DryRun(model, loss, inputs, targets, task)
    outcome, used_rng = _detect_traits_and_global_rng_use(dry_run)
    for _ in range(_ATTEMPTS - 1):
        if used_rng:
            outcome, used_rng = _detect_traits_and_global_rng_use(dry_run)
    failure = outcome if isinstance(outcome, ValueError) else None
    if used_rng:
        raise ValueError(
            f"the model or the loss draws from {used_rng}, which a run cannot reproduce for each"
            " client and step; use torch.rand, torch.randint or torch.bernoulli"
        ) from failure
    if isinstance(outcome, ValueError):
        raise outcome
    return outcome


def _detect_traits_and_global_rng_use(dry_run: DryRun) -> tuple[ModelTraits | ValueError, str]:
    """Return the traits or their error, and a generator of Python or NumPy that changed, or ""."""
    before = _pickle_global_rng_states()
    try:
        outcome = _detect_traits(dry_run)
    except ValueError as error:
        outcome = error
    after = _pickle_global_rng_states()
    return outcome, next((name for name in before if before[name] != after[name]), "")


def _detect_traits(dry_run: DryRun) -> ModelTraits:
    """Run copies of a model on one batch, to detect its changing buffers and use of randomness.

    Raises:
        ValueError: The model or the loss fails, modifies a parameter, is not reproducible, or has
            missing or sparse gradients.
    """
    loss = dry_run.loss
    inputs = dry_run.inputs
    train_run = replace(dry_run, model=copy_model_sharing_frozen(dry_run.model))
    before = _clone_buffers_and_trainables(train_run.model)
    checksums = compute_frozen_checksums(train_run.model)
    train_result = train_run.run_model_and_loss()
    check_frozen_unchanged(train_run.model, checksums)
    for name, parameter in train_run.model.named_parameters():
        if name in before and not torch.equal(parameter.detach(), before[name]):
            raise ValueError(f"forward writes to the parameter {name}{IN_PLACE_ADVICE}")
    if not train_result.loss.requires_grad:
        raise DetachedLoss(
            "the loss does not depend on the model's trained parameters: its output is"
            " detached, rounded, or made by argmax; nothing would be trained"
        )
    _check_no_unregistered_parameters(train_run, train_result.loss)
    with (
        use_seeded_global_generators(torch.tensor(TRIAL_SEED, device=inputs.device)),
        GlobalRngUseDetector(inputs.device) as backward_log,
    ):
        _check_dense_gradients(train_run.compute_gradients(train_result.loss))
    if dry_run.task is None:
        check_loss_broadcasting(loss, train_result.output.detach(), dry_run.targets)
    changed = tuple(
        name
        for name, buffer in _list_comparable_buffers(train_run.model, before)
        if not are_identical(buffer, before[name])
    )
    _check_repeatable(train_run, before)
    del before  # as large as the model
    if dry_run.task is not None:
        # Other batches may take other branches, and eager steps can draw as a plain loop does.
        return ModelTraits(changed, Randomness(in_train=True, in_eval=True), unkeyed="forward")
    eval_result = _run_eval_forward_pass(dry_run)
    with (
        torch.no_grad(),
        translate_user_errors("the loss fails in evaluations, which run without gradients"),
    ):
        call_in_at_least_float32(loss, eval_result.output.detach().clone(), dry_run.targets.clone())
    unkeyed = [
        each.__name__
        for each in (*train_result.drawn, *eval_result.drawn)
        if not has_keyed_implementation(each)
    ]
    unkeyed += ["the backward pass"] if backward_log.has_drawn else []
    random = Randomness(
        in_train=bool(train_result.drawn) or backward_log.has_drawn, in_eval=bool(eval_result.drawn)
    )
    return ModelTraits(changed, random, unkeyed=next(iter(unkeyed), ""))


def _run_eval_forward_pass(dry_run: DryRun) -> DryRunResult:
    """Run a copy of the model in eval mode, and its loss; without autograd if that works."""
    eval_run = replace(dry_run, model=copy_model_sharing_frozen(dry_run.model).eval())
    # Eval mode disables gradient checkpointing, so a graph could take much memory.
    with suppress_errors_except_oom():
        return eval_run.run_model_and_loss(needs_gradients=False)
    return eval_run.run_model_and_loss()


# TF32 would turn the last bit of a varying sum into an error in the tenth bit.
@use_full_precision()
@use_cudnn_determinism(deterministic=True)
def _check_repeatable(dry_run: DryRun, initial_tensors: dict[str, Tensor]) -> None:
    """Raise ValueError unless calls with the same batch and buffers give the same results.

    The model and the loss must have no hidden state, because the runtime chooses the order of the
    clients and the number of calls. Before each call the buffers are reset to `initial_tensors`.
    The comparison is exact, so cuDNN is made deterministic; on a GPU, differences from the rounding
    of atomic additions are tolerated.
    """
    # Try another batch size too: targets [8] may fit an output [8, 8] by chance, but [7] do not.
    other = dry_run.select(slice(dry_run.smaller_batch_size))

    @torch.no_grad()
    def rerun(batch: DryRun) -> tuple[Tensor, Tensor]:
        for name, buffer in _list_comparable_buffers(batch.model, initial_tensors):
            buffer.copy_(initial_tensors[name])
        output, loss, _ = batch.run_model_and_loss()
        # Their graph holds all activations.
        return output.detach(), loss.detach()

    first, second, _, third = (rerun(each) for each in (dry_run, dry_run, other, dry_run))
    if all(all(map(are_identical, first, again, strict=False)) for again in (second, third)):
        return
    if dry_run.inputs.is_cpu or not has_only_rounding_noise(
        first, lambda: rerun(dry_run), lambda: rerun(other), list_computing_dtypes(dry_run.model)
    ):
        raise ValueError(
            "two calls of the model and the loss on the same batch give different outcomes with"
            " the same parameters and buffers: the model or the loss keeps state; a model may"
            " keep state in a buffer, and a loss must keep none; pass such a tensor of the model to"
            " register_buffer"
        )


def _check_no_unregistered_parameters(dry_run: DryRun, loss: Tensor) -> None:
    """Raise ValueError if the loss depends on a trainable tensor that is not a model parameter.

    Such a tensor, for example of a layer in a plain Python list, would never be trained. `loss` is
    the value computed by `dry_run.model`. Tensors that `forward` creates anew in each call are
    allowed; a second call identifies them.
    """
    parameter_ids = {id(p) for p in dry_run.model.parameters()}
    foreign_leaves = [leaf for leaf in _find_graph_leaves(loss) if id(leaf) not in parameter_ids]
    if not foreign_leaves:
        return
    second_run = replace(dry_run, model=copy_model_sharing_frozen(dry_run.model, foreign_leaves))
    second_leaves = _find_graph_leaves(second_run.run_model_and_loss().loss)
    for foreign in foreign_leaves:
        if any(leaf is foreign for leaf in second_leaves):
            raise ValueError(
                f"the loss depends on a trainable tensor of shape {list(foreign.shape)} that is"
                " not among the parameters that clients train, and would keep its initial value:"
                " model or loss reaches it by a function or an object that holds it (layers in a"
                " Python list, a lambda over self, a penalty over model.parameters()). Make it a"
                " parameter of the model that forward reads as self.name; keep layers in an"
                " nn.ModuleList; for an L2 penalty set l2="
            )


def _check_dense_gradients(gradients: dict[str, Tensor | None]) -> None:
    """Raise ValueError if the gradient of a parameter is sparse."""
    for name, gradient in gradients.items():
        if gradient is not None and gradient.is_sparse:
            raise ValueError(
                f"the gradient of the parameter {name} is sparse, but clients exchange dense"
                " vectors; make its embedding without sparse=True"
            )


def _find_graph_leaves(value: Tensor) -> list[Tensor]:
    """Return the leaves of a tensor's graph that require a gradient."""
    leaves = list[Tensor]()
    seen = set[Any]()
    waiting = [value.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        # Only nodes that accumulate a leaf's gradient have a `variable`.
        variable = getattr(node, "variable", None)
        if variable is not None:
            leaves.append(variable)
        waiting += [following for following, _ in node.next_functions]
    return leaves


def check_frozen_unchanged(model: nn.Module, checksums: dict[str, int]) -> None:
    """Raise ValueError if a call of the model has changed a frozen parameter.

    `checksums` holds the checksums of the frozen parameters from before that call, by name.
    """
    if name := find_changed_frozen_parameter(model, checksums):
        raise ValueError(f"forward writes to the parameter {name}{IN_PLACE_ADVICE}")


def _list_comparable_buffers(
    model: nn.Module, before: dict[str, Tensor]
) -> list[tuple[str, Tensor]]:
    """Return the named buffers, except any created or resized since the snapshot `before`."""
    return [
        (n, b)
        for n, b in model.named_buffers()
        if n in before and not is_buffer_resized(before[n], b)
    ]


def _clone_buffers_and_trainables(model: nn.Module) -> dict[str, Tensor]:
    """Return copies of the buffers and of the parameters that are not frozen."""
    every = dict(model.named_parameters()) | dict(model.named_buffers())
    frozen = find_shareable_frozen_parameters(model)
    return {name: t.detach().clone() for name, t in every.items() if name not in frozen}


def _pickle_global_rng_states() -> dict[str, bytes]:
    """Return the pickled global random states of Python and NumPy, by name."""
    states = {"Python's random": random.getstate(), "numpy.random": np.random.get_state()}
    return {name: pickle.dumps(state) for name, state in states.items()}
