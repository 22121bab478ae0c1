"""Track the buffers, parameters and attributes that a model modifies during training."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import IN_PLACE_ADVICE
from fedlocal.objective.layout import ModelTensors, is_buffer_resized
from fedlocal.objective.network.attributes import (
    exclude_torchmetrics_paths,
    list_changed_attributes,
    snapshot_python_attributes,
)
from fedlocal.objective.network.frozen import (
    compute_tensor_checksum,
    count_frozen_bytes,
    find_shareable_frozen_parameters,
    get_sparse_indices_and_values,
)
from fedlocal.utils.run_warnings import refuse_deviation

# Bytes of frozen parameters up to which a watched gradient compares all of them.
_WATCHED_BYTES = 16 << 20


@dataclass(frozen=True)
class Writes:
    """Names of the buffers, parameters and attributes that a model modifies while it trains.

    They are found by test calls of the model before the first round.

    Attributes:
        buffers: Buffers whose values can change.
        late_buffers: Subset of `buffers` that keep their values in the first call.
        backward_buffers: Subset of `buffers` that the backward pass writes to.
        parameters: Parameters that the model itself writes to.
        untraceable: Subset of `parameters` that are frozen, or whose `.data` is assigned.
        attributes: Python attributes that carry state from one call to another.
        unused: Trained parameters for which a backward pass writes no gradient.
        is_conditional: Whether the model may branch on state or values, so that later calls may
            modify more than the test calls did.
        exempt: Buffers and attributes whose changes are not refused, because they are expected or
            have already been reported.
    """

    buffers: tuple[str, ...] = ()
    late_buffers: tuple[str, ...] = ()
    backward_buffers: tuple[str, ...] = ()
    parameters: tuple[str, ...] = ()
    untraceable: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()
    unused: tuple[str, ...] = ()
    is_conditional: bool = False
    exempt: set[str] = field(default_factory=set[str])

    @property
    def sequential_reason(self) -> str:
        """The reason for training clients eagerly and one at a time; "" if there is none."""
        names = self.attributes + self.untraceable + self.backward_buffers
        return f"the model writes to {names[0]}" if names else ""

    @property
    def needs_watch(self) -> bool:
        """True if each eager gradient computation must check what the model has modified."""
        return self.is_conditional or bool(self.parameters or self.sequential_reason)


@contextmanager
def guard_constant_tensors(
    model: nn.Module, tensors: ModelTensors, writes: Writes
) -> Iterator[None]:
    """Check that code in the context leaves a model's supposedly constant tensors unchanged.

    A changed buffer is refused, unless the buffer is already known to change. `tensors`
    gives access to the model's tensors when the context exits.

    Raises:
        ValueError: A frozen parameter has changed. Above 16 MiB of frozen parameters, only those
            that the model is known to write to are checked.
    """
    is_small = count_frozen_bytes(model) <= _WATCHED_BYTES
    frozen = find_shareable_frozen_parameters(model).items()
    sums = {
        n: compute_tensor_checksum(one.detach())
        for n, one in frozen
        if is_small or n in writes.parameters
    }
    buffers = {
        name: one.clone() for name, one in model.named_buffers() if name not in writes.exempt
    }
    yield
    current = tensors.get_current()
    for name, checksum in sums.items():
        if compute_tensor_checksum(current[name].detach()) != checksum:
            raise ValueError(f"forward writes to the parameter {name}{IN_PLACE_ADVICE}")
    for name, before in buffers.items():
        after = current.get(name, before)
        if not is_buffer_resized(before, after) and not are_identical(after, before):
            writes.exempt.add(name)
            refuse_deviation(
                "model_state",
                f"forward has changed the buffer {name}, which it did not write to in the trial"
                " before the first round. This buffer is not averaged, kept for each client or"
                " saved, so results that depend on it are wrong; write to it in every call, as in"
                " buffer.copy_(torch.where(condition, new, buffer))",
            )


@contextmanager
def guard_attributes(model: nn.Module, writes: Writes) -> Iterator[None]:
    """Refuse a model if code in the context unexpectedly changes a Python attribute of the model.

    Such state is neither kept per client nor saved. The check applies only to models that may
    branch on state or values, and that showed no such state in the test calls before training.
    """
    if not writes.is_conditional or exclude_torchmetrics_paths(model, writes.attributes):
        yield
        return
    before = snapshot_python_attributes(model) | dict(model.named_buffers())
    yield
    after = snapshot_python_attributes(model)
    pairs = ((before.get(path), one) for path, one in (*after.items(), *model.named_buffers()))
    if any(torch.is_tensor(a) and torch.is_tensor(b) and is_buffer_resized(a, b) for a, b in pairs):
        # A cache has grown.
        return
    for path in exclude_torchmetrics_paths(model, list_changed_attributes(before, after)):
        # A recurrent layer keeps the parameters of each call in a list.
        if strip_subscripts(path) not in writes.exempt and "_flat_weight" not in path:
            writes.exempt.add(strip_subscripts(path))
            refuse_stateful_attribute(path)


def strip_subscripts(path: str) -> str:
    """Return an attribute path up to its first subscript, such as `cache` for `cache[2]`."""
    return path.partition("[")[0]


def refuse_stateful_attribute(path: str) -> None:
    """Refuse a model that keeps state in a Python attribute."""
    refuse_deviation(
        "model_state",
        f"forward changes the attribute {strip_subscripts(path)}. All clients of a process share"
        " this value, and evaluations, checkpoints and the returned model do not get it; keep it in"
        " a tensor that __init__ passes to register_buffer",
    )


def copy_reassigned_parameters(
    views: Mapping[str, Tensor], current_tensors: Mapping[str, Tensor]
) -> None:
    """Copy parameters whose `.data` was reassigned back into the flat parameter vectors.

    Args:
        views: Views of the flat vectors, by parameter name.
        current_tensors: The model's tensors after the call, by name.
    """
    for name, view in views.items():
        if current_tensors[name].data_ptr() != view.data_ptr():
            view.detach().copy_(current_tensors[name].detach())


def are_identical(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors have the same shape and values, treating NaNs as equal."""
    if a.layout != torch.strided:
        return all(
            map(
                are_identical,
                get_sparse_indices_and_values(a),
                get_sparse_indices_and_values(b),
                strict=False,
            )
        )
    return a.shape == b.shape and torch.allclose(
        a.detach(), b.detach().to(a.dtype), rtol=0, atol=0, equal_nan=True
    )
