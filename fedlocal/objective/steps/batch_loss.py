"""The forward pass, the loss and the backward pass on one batch or micro-batch."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import debug_unwrap, grad_and_value

from fedlocal.objective.gradients import (
    Batch,
    LocalParts,
    Point,
    StepGradient,
    add_l2_gradient,
    is_torch_func_wrapped,
)
from fedlocal.objective.layout import Layout, ModelTensors
from fedlocal.objective.loss_context import (
    ClientContext,
    ContextLoss,
    ForwardPass,
    LossContext,
    OtherModel,
    record_layers,
)
from fedlocal.objective.network.forward import Task, assemble_model_batch, call_model
from fedlocal.objective.network.writes import (
    Writes,
    guard_attributes,
    guard_constant_tensors,
    restore_attributes_on_exit,
)
from fedlocal.objective.precision import Precision, call_in_at_least_float32
from fedlocal.objective.randomness.seeding import make_seeded_random_context
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.objective.steps.micro_batches import backward_in_micro_batches
from fedlocal.utils.torch_private import is_fake_tensor, is_in_func_transform
from fedlocal.vectors.trees import Tree, is_absent, is_present, leaves, tree_map, unflatten_like


@dataclass(frozen=True, eq=False, repr=False)
class BatchLoss:
    """Computes the training loss of one batch, and its gradient by the flat parameter vectors.

    Attributes:
        model: The model in train mode.
        loss: Maps (output, targets) to the scalar loss of a batch.
        in_context: The loss of local steps if it also takes a `LossContext`; None uses `loss`.
        layout: Positions of the model's parameters and buffers in the flat vectors.
        l2: Coefficient of the penalty l2 / 2 |parameters|^2.
        penalizes_shared: Whether the penalty covers the shared vector as well as the personal one.
        precision: Mixed precision of the forward and backward pass.
        seeds_generators: Whether torch's generators are seeded for the forward and backward pass.
        unkeyed: Name of a random function in use that needs torch's global generators, or "".
        trimming: Lengths to which padded sequences are trimmed; None for no trimming.
        task: Calls the model on a batch of any structure; None passes it one tensor.
        parts: Number of micro-batches into which the batches of `task` are split.
        writes: What the model modifies while it trains.
        aligned: Names of the parameters that kernels need as copies in aligned memory.
    """

    model: nn.Module
    loss: Callable[[Tensor, Tensor], Tensor]
    in_context: ContextLoss | None
    layout: Layout
    l2: float
    penalizes_shared: bool
    precision: Precision
    seeds_generators: bool
    unkeyed: str
    trimming: Trimming | None
    task: Task | None
    parts: int
    writes: Writes
    aligned: tuple[str, ...]

    @cached_property
    def _tensors(self) -> ModelTensors:
        return ModelTensors(self.model)

    def compute_gradient(
        self, x: Tensor, parts: LocalParts, inputs: Tensor, targets: Tensor, batch: Batch
    ) -> StepGradient:
        """Compute the loss and its gradient on the given inputs and targets.

        `x` holds the shared parameters, and `parts` the personal parameters and buffers. `batch`
        supplies the padding mask, the random key and the client's context.
        """
        point = (x, parts.personal)
        rest = (parts.buffers, inputs, targets, batch)
        before = self._tensors.take_snapshot()
        # The backward pass may read the model's tensors again.
        try:
            if _is_tracing_placeholder(x):
                # A tensor that the model caches during a trace has no values.
                with restore_attributes_on_exit(self.model):
                    return self._differentiate(point, rest)
            if self.needs_write_tracking(x):
                return self._differentiate_tracking_writes(point, rest)
            return self._differentiate(point, rest)
        finally:
            self._tensors.restore(before)

    def needs_write_tracking(self, x: Tensor) -> bool:
        """Return whether a gradient at `x` must detect the model's writes to its own tensors.

        Such a gradient stores modified parameters in the vectors that it is given.
        """
        return (
            self.writes.needs_watch
            and not is_in_func_transform()
            and not _is_tracing_placeholder(x)
        )

    def _differentiate(self, point: Point, rest: Tree) -> StepGradient:
        """Compute the gradient at `point`; `rest` is (buffers, inputs, targets, batch)."""
        if self.parts > 1:
            return self._differentiate_in_micro_batches(point, *rest[1:])
        is_wrapped = is_in_func_transform() and any(
            map(is_torch_func_wrapped, leaves((point, rest)))
        )
        gradient = _differentiate_by_torch_func if is_wrapped else _differentiate_by_autograd
        if not self.seeds_generators:
            return gradient(self._compute_seeded_loss, point, rest)
        # The backward pass may draw random numbers too.
        with make_seeded_random_context(rest[-1].key, None, self.unkeyed, self.trimming):
            return gradient(self._compute_seeded_loss, point, rest)

    @torch.enable_grad()
    def _differentiate_in_micro_batches(
        self, point: Point, inputs: Tensor, targets: Tensor, batch: Batch
    ) -> StepGradient:
        """Accumulate the gradient of a `Task`, without changing buffers or a `LossContext`."""
        at = tree_map(lambda one: one.detach().requires_grad_(), point)

        def compute_loss(part: Any) -> Tensor:
            result, labels = self._forward(at[0], LocalParts(at[1], ()), part, observed=False)
            return call_in_at_least_float32(self.loss, result.output, labels)

        with make_seeded_random_context(batch.key, None, self.unkeyed, self.trimming):
            whole = assemble_model_batch(inputs, targets)
            loss = backward_in_micro_batches(compute_loss, whole, self.parts, leaves(at))
        shared, personal = tree_map(lambda t: torch.zeros_like(t) if t.grad is None else t.grad, at)
        grad = StepGradient(shared, personal, loss, ())
        return add_l2_gradient(grad, self.l2, point) if self.l2 else grad

    def _differentiate_tracking_writes(self, point: Point, rest: Tree) -> StepGradient:
        """Compute the gradient, and copy parameters that the model reassigns into `point`."""
        with (
            guard_constant_tensors(self.model, self._tensors, self.writes),
            guard_attributes(self.model, self.writes),
        ):
            grad = self._differentiate(point, rest)
        current = self._tensors.get_current()
        penalized = tree_map(torch.clone, point) if self.l2 else ()
        for name, view in self.layout.trained(*point).items():
            if current[name].data_ptr() != view.data_ptr():
                view.detach().copy_(current[name].detach())
        if self.l2:
            grad = add_l2_gradient(grad, self.l2, tree_map(torch.sub, point, penalized))
        if self.writes.backward_buffers:
            return grad._replace(buffers=self.layout.buffers.flat(current, point[0]))
        return grad

    def _compute_seeded_loss(
        self, point: Point, buffers: Tree, inputs: Tensor, targets: Tensor, batch: Batch
    ) -> tuple[Tensor, tuple[Tensor, Tree]]:
        """Return (loss + l2 term, (loss, new buffers)), with the batch's random numbers."""
        if is_absent(batch.key) or self.seeds_generators:
            return self._compute_penalized_loss(point, buffers, inputs, targets, batch)
        with make_seeded_random_context(batch.key, inputs, self.unkeyed, self.trimming):
            return self._compute_penalized_loss(point, buffers, inputs, targets, batch)

    def _compute_penalized_loss(
        self, point: Point, buffers: Tree, inputs: Tensor, targets: Tensor, batch: Batch
    ) -> tuple[Tensor, tuple[Tensor, Tree]]:
        """Return the loss plus the l2 term [], and a pair of the loss [] and the new buffers."""
        x, personal = point
        local_parts = LocalParts(personal, buffers)
        forward_pass, targets = self._forward(
            x, local_parts, assemble_model_batch(inputs, targets), observed=is_present(batch.known)
        )
        new_buffers = (
            () if is_absent(buffers) else self.layout.buffers.flat(self._tensors.get_current(), x)
        )
        if is_absent(batch.known):
            loss = call_in_at_least_float32(
                self._compute_masked_loss, forward_pass.output, targets, batch.mask
            )
        else:
            loss = self._compute_context_loss(forward_pass, point, inputs, targets, batch)
        weights = leaves(point if self.penalizes_shared else (personal,))
        penalty = sum(0.5 * self.l2 * (t @ t) for t in weights) if self.l2 else 0.0
        return loss + penalty, (loss.detach(), new_buffers)

    def _forward(
        self, x: Tensor, local_parts: LocalParts, batch: Any, observed: bool
    ) -> tuple[ForwardPass, Tensor]:
        """Run the model in train mode; return (pass, targets). `observed` records each layer."""
        is_bf16 = self.precision == "bf16"
        device = x.device.type
        autocast = nullcontext()
        self._tensors.assign(self.layout.tensors_by_name(x, local_parts, copied=self.aligned))
        if is_bf16 or torch.is_autocast_enabled(device):
            # Each weight is cast once per call, so autocast's cache would only take memory.
            autocast = torch.autocast(device, torch.bfloat16, enabled=is_bf16, cache_enabled=False)
        recording = record_layers(self.model) if observed else nullcontext({})
        with recording as layers, autocast:
            output, targets = call_model(self.task, self.model, batch)
        return ForwardPass(output.to(x.dtype) if is_bf16 else output, layers), targets

    def _compute_context_loss(
        self, result: ForwardPass, point: Point, inputs: Tensor, targets: Tensor, batch: Batch
    ) -> Tensor:
        """Compute the loss of a local step with the client's `LossContext`, []."""
        assert self.in_context is not None
        client: ClientContext = batch.known  # type: ignore[assignment]
        parts: LocalParts = client.own  # type: ignore[assignment]

        def make_other(x: Tensor) -> OtherModel:
            def run() -> ForwardPass:
                # The other model also runs in train mode, with the same random numbers.
                source = make_seeded_random_context(batch.key, None, self.unkeyed, self.trimming)
                with torch.no_grad(), self._tensors.restore_after(), source:
                    model_batch = assemble_model_batch(inputs, targets)
                    return self._forward(x, parts, model_batch, observed=True)[0]

            return OtherModel(self.layout.trained(x, parts.personal), run)

        context = LossContext(result, self.layout.trained(*point), targets, client, make_other)
        return call_in_at_least_float32(self.in_context, result.output, targets, context)

    def _compute_masked_loss(self, output: Tensor, targets: Tensor, mask: Tree) -> Tensor:
        """Return the mean loss of the examples in `mask` [B], or of all if the mask is ()."""
        if is_absent(mask):
            return self.loss(output, targets)
        # Masks are used only where the loss is known to be the mean over single examples.
        each = torch.vmap(lambda o, t: self.loss(o.unsqueeze(0), t.unsqueeze(0)))(output, targets)
        return torch.where(mask, each, 0.0).sum() / mask.sum()


def _is_tracing_placeholder(tensor: Tensor) -> bool:
    """Return whether a tensor is a fake tensor without values, as used while tracing a graph."""
    inner = debug_unwrap(tensor)
    return type(inner) is not Tensor and is_fake_tensor(inner)


def _differentiate_by_torch_func(
    loss_fn: Callable[..., Any], point: Point, loss_args: Tree
) -> StepGradient:
    """Compute a gradient with `torch.func`, which works inside vmap.

    `loss_fn(point, *loss_args)` returns (value to differentiate, (reported loss, new buffers)).
    """

    def call_flat(at: tuple[Tensor, ...], *others: Tensor) -> tuple[Tensor, tuple[Tensor, Tree]]:
        return loss_fn(unflatten_like(point, at), *unflatten_like(loss_args, others))

    # The arguments are flat, because torch.func would traverse nested tuples at every call.
    differentiate = grad_and_value(call_flat, has_aux=True)
    grads, (_, (loss, buffers)) = differentiate(tuple(leaves(point)), *leaves(loss_args))
    shared, personal = unflatten_like(point, grads)
    return StepGradient(shared, personal, loss, buffers)


def _differentiate_by_autograd(
    loss_fn: Callable[..., Any], point: Point, loss_args: tuple[Tree, ...]
) -> StepGradient:
    """Compute a gradient with `torch.autograd`, which works only outside vmap.

    This is faster than `torch.func`, whose gradients can be differentiated again. Unused parameters
    get a zero gradient. The arguments are those of `_differentiate_by_torch_func`.
    """
    with torch.enable_grad():
        x, x_personal = point
        at = (
            x.detach().requires_grad_(),
            x_personal if is_absent(x_personal) else x_personal.detach().requires_grad_(),
        )
        objective, (loss, buffers) = loss_fn(at, *loss_args)
        if not objective.requires_grad:
            shared, personal = tree_map(torch.zeros_like, point)
            return StepGradient(shared, personal, loss, buffers)
        grads = torch.autograd.grad(objective, tuple(leaves(at)), allow_unused=True)
    if grads[0] is None or grads[-1] is None:
        grads = [
            torch.zeros_like(t) if g is None else g for g, t in zip(grads, leaves(at), strict=True)
        ]
    shared, personal = unflatten_like(point, grads)
    return StepGradient(shared, personal, loss, buffers)
