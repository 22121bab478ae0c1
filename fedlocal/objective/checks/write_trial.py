"""Find the buffers, parameters and Python attributes to which a model writes in training.

A write counts even if it changes no value in the trial, unless it only repeats a constant. A
similar log of storages finds the few parameters that each call must copy into aligned memory.
"""

import inspect
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedlocal.data.lazy.structures import iterate_leaf_values
from fedlocal.objective.checks.dry_run import (
    TRIAL_SEED,
    DryRun,
    raise_if_out_of_memory,
    suppress_errors_except_oom,
)
from fedlocal.objective.checks.tolerances import list_tensors
from fedlocal.objective.layout import is_buffer_resized
from fedlocal.objective.network.forward import call_model
from fedlocal.objective.network.model import copy_model_sharing_frozen, has_only_builtin_layers
from fedlocal.objective.network.writes import (
    Writes,
    are_identical,
    exclude_torchmetrics_paths,
    is_known_library_code,
    list_changed_attributes,
    snapshot_python_attributes,
    strip_subscripts,
)
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.utils.torch_private import LightweightDispatchMode, is_mutating_operation

# Limits for a model that writes conditionally: extra calls, and extra calls times parameters.
_MAX_EXTRA_CALLS = 128
_MAX_EXTRA_WORK = 1 << 26

# Functions that pass the values of a tensor to Python.
_CONVERSIONS = {
    "__array__", "__bool__", "__contains__", "__float__", "__index__", "__int__", "allclose",
    "argwhere", "equal", "is_nonzero", "item", "nonzero", "numpy", "tolist", "unique",
}  # fmt: skip

_ALIGNED_KERNELS = re.compile("(flash|efficient|cudnn)_attention|grouped_mm|view_as_complex")


def find_model_state_writes(dry_run: DryRun, changed_buffers: Collection[str]) -> Writes:
    """Find the buffers, parameters and attributes that a model modifies in train mode.

    A copy of the model runs on the batch in `dry_run`. `changed_buffers` names the buffers that are
    already known to change in the first call.
    """
    names = [name for name, _ in dry_run.model.named_buffers()]
    if has_only_builtin_layers(dry_run.model) and len(changed_buffers) == len(names):
        return Writes(buffers=tuple(names))
    try:
        return _observe_model_state_writes(dry_run, changed_buffers, len(names))
    except (RuntimeError, ValueError) as error:
        raise_if_out_of_memory(error)
        # Some kinds of tensors have no storage to log.
        return assume_worst_case_state_writes(changed_buffers)


def assume_worst_case_state_writes(changed_buffers: Collection[str]) -> Writes:
    """Return a conservative record of the state that a model modifies, if it cannot be tested.

    The record lists `changed_buffers`, and flags that the model may modify other state too, so that
    the run watches for such changes during training.
    """
    return Writes(buffers=tuple(changed_buffers), is_conditional=True, exempt={*changed_buffers})


def merge_model_state_writes(writes: Sequence[Writes], model: nn.Module) -> Writes:
    """Combine per-batch records of the buffers, parameters and attributes that a model modifies.

    A modification in any batch counts. Buffers are listed in the model's order.
    """
    buffers = _merge_names(one.buffers for one in writes)
    return Writes(
        buffers=tuple(name for name, _ in model.named_buffers() if name in buffers),
        late_buffers=_merge_names(one.late_buffers for one in writes),
        backward_buffers=_merge_names(one.backward_buffers for one in writes),
        parameters=_merge_names(one.parameters for one in writes),
        untraceable=_merge_names(one.untraceable for one in writes),
        attributes=_merge_names(one.attributes for one in writes),
        unused=tuple(
            name for name in writes[0].unused if all(name in one.unused for one in writes)
        ),
        is_conditional=any(one.is_conditional for one in writes),
        exempt={*_merge_names(one.exempt for one in writes)},
    )


def _merge_names(groups: Iterable[Iterable[str]]) -> tuple[str, ...]:
    """Return the distinct names of all groups, in the order of their first occurrence."""
    return tuple(dict.fromkeys(chain.from_iterable(groups)))


def _observe_model_state_writes(
    dry_run: DryRun, changed_buffers: Collection[str], num_buffers: int
) -> Writes:
    """Run forward and backward passes on a copy of the model, and return the state they modify.

    A model that may branch on its state or on tensor values gets extra passes with other seeds.
    These stop once all `num_buffers` buffers have changed.
    """
    copied = replace(dry_run, model=copy_model_sharing_frozen(dry_run.model))
    trial = _ModelMutationRecorder(copied, changed_buffers)
    initial = snapshot_python_attributes(trial.model)
    attributes = trial.find_stateful_attributes()
    changed_paths = list_changed_attributes(initial, snapshot_python_attributes(trial.model))
    is_conditional = bool(attributes) or trial.conversions.has_read_values
    size = sum(one.numel() for one in trial.model.parameters())
    extra_calls = min(_MAX_EXTRA_CALLS, _MAX_EXTRA_WORK // max(size, 1)) if is_conditional else 0
    for call in range(extra_calls):
        if len(trial.list_changing_buffers()) < num_buffers:
            trial.run_forward_backward(TRIAL_SEED + call)
    buffers = trial.list_changing_buffers()
    written = {n: one for n, one in dry_run.model.named_parameters() if n in trial.written}
    return Writes(
        buffers=buffers,
        late_buffers=tuple(name for name in buffers if name not in changed_buffers),
        backward_buffers=tuple(name for name in buffers if name in trial.in_backward),
        parameters=tuple(written),
        untraceable=tuple(
            n for n in written if n in trial.assigned or not written[n].requires_grad
        ),
        attributes=attributes,
        unused=tuple(sorted(trial.unused)),
        is_conditional=is_conditional,
        exempt={*buffers, *attributes, *map(strip_subscripts, changed_paths)},
    )


class _ModelMutationRecorder:
    """Runs a model, and records the tensors and attributes that it modifies.

    Attributes:
        model: The model, which the calls may change.
        conversions: Detects whether the model reads tensor values in Python.
        written: Names of the parameters and buffers that were assigned or changed in place.
        assigned: Subset of `written` whose storage was replaced.
        in_backward: Subset of `written` that a backward pass wrote to.
        unused: Names of the trained parameters that got no gradient in some call.
    """

    def __init__(self, dry_run: DryRun, changed: Collection[str]) -> None:
        # The check of the targets reads values, which would count as a branch of the model.
        task = dry_run.task and replace(dry_run.task, check=None)
        self._dry_run = replace(dry_run, task=task)
        self.model = dry_run.model
        self._initial = {name: one.detach().clone() for name, one in self.model.named_buffers()}
        self._changed = {*changed}
        self.written = set[str]()
        self.in_backward = set[str]()
        trained = (one for one in self.model.parameters() if one.requires_grad)
        buffers = map(self.model.get_buffer, changed)
        self._log = StorageAccessLog([*trained, *buffers])
        self.conversions = _TensorValueReadDetector()
        self.assigned = set[str]()
        self.unused = set[str]()

    def run_forward_backward(self, key: int = TRIAL_SEED, rows: slice = slice(None)) -> None:
        """Run a forward and a backward pass on these examples, with the random seed `key`."""
        run = self._dry_run
        log = self._log
        batch = self._read_batch(rows)
        with (
            torch.enable_grad(),
            use_seeded_global_generators(torch.tensor(key, device=run.inputs.device)),
        ):
            before = self._begin_pass()
            with log, self.conversions:
                output, targets = call_model(run.task, self.model, batch)
            self._end_pass(before)
            loss = call_in_at_least_float32(run.loss, output, targets)
            before = self._begin_pass()
            if loss.requires_grad:
                log.varying.add(find_storage(output))
                with log:
                    gradients = run.compute_gradients(loss)
                self.unused.update(name for name, one in gradients.items() if one is None)
            self.in_backward |= self._end_pass(before)

    def list_changing_buffers(self) -> tuple[str, ...]:
        """Return the names of the buffers whose values can change, in the model's order."""
        return tuple(name for name in self._initial if name in self._changed)

    def find_stateful_attributes(self) -> tuple[str, ...]:
        """Call the model, and return the attributes that carry state from one call to another.

        A cache of constants is not state, nor is a tensor that the model never reads again.
        """
        initial = self._read_attributes()
        self.run_forward_backward()
        first = self._read_attributes()
        written_tensors = {
            path: (find_storage(one), one.detach().clone())
            for path, one in first.items()
            if isinstance(one, Tensor) and (path in self.written or one is not initial.get(path))
        }
        if not written_tensors and not _list_non_tensor_changes(initial, first):
            return ()
        self._log.read.clear()
        self.run_forward_backward()
        second = self._read_attributes()
        log = self._log
        state = _list_non_tensor_changes(first, second)
        for path, (storage, value) in written_tensors.items():
            current = second.get(path)
            is_same = isinstance(current, Tensor) and are_identical(current, value)
            if storage in log.read and (storage in log.varying or not is_same):
                state.append(path)
        numbers = [
            one for one in _list_non_tensor_changes(initial, first) if isinstance(first[one], float)
        ]
        if numbers and self.conversions.has_read_values:
            # A number that other examples leave as it is was measured on the first batch.
            self.run_forward_backward(rows=slice(self._dry_run.smaller_batch_size))
            third = self._read_attributes()
            state += [path for path in numbers if third.get(path) is first[path]]
        if not exclude_torchmetrics_paths(self.model, state):
            state += self._find_attributes_read_in_eval(written_tensors)
        return tuple(state)

    def _find_attributes_read_in_eval(self, paths: Collection[str]) -> list[str]:
        """Return the attributes among `paths` that training computes and eval mode reads."""
        current = self._read_attributes()
        log = self._log
        inputs = self._dry_run.inputs
        storages = {
            path: find_storage(current[path])
            for path in paths
            if torch.is_tensor(current.get(path))
        }
        modes = [(layer, layer.training) for layer in self.model.modules()]
        batch = self._read_batch(slice(None))
        log.read.clear()
        with use_seeded_global_generators(torch.tensor(TRIAL_SEED, device=inputs.device)), log:
            call_model(self._dry_run.task, self.model.eval(), batch)
        for layer, training in modes:
            layer.training = training
        return [path for path, one in storages.items() if one in log.read and one in log.varying]

    def _read_batch(self, rows: slice) -> Any:
        """Read a batch, and mark its tensors as data-dependent in the access log."""
        batch = self._dry_run.read_batch(rows)
        tensors = filter(torch.is_tensor, iterate_leaf_values(batch))
        self._log.varying.update(map(find_storage, tensors))
        return batch

    def _read_attributes(self) -> dict[str, Any]:
        """Return the attributes and the new or resized buffers, without aliases."""
        created = {n: one for n, one in self.model.named_buffers() if n not in self._initial}
        known = {*map(find_storage, chain(self.model.parameters(), self.model.buffers()))}
        found = snapshot_python_attributes(self.model).items()
        return created | {
            path: one
            for path, one in found
            if not torch.is_tensor(one) or find_storage(one) not in known
        }

    def _list_tensors(self) -> dict[str, Tensor]:
        """Return the model's parameters, buffers and tensor attributes, by name."""
        named = chain(self.model.named_parameters(), self.model.named_buffers())
        return {
            n: t for n, t in chain(self._read_attributes().items(), named) if torch.is_tensor(t)
        }

    def _begin_pass(self) -> dict[str, Any]:
        """Clear the log of writes, and return each tensor's storage by name, for `_end_pass`."""
        self._log.written.clear()
        return {name: find_storage(one) for name, one in self._list_tensors().items()}

    def _end_pass(self, before: dict[str, Any]) -> set[str]:
        """Record the writes since `_begin_pass`, and return the names of their tensors."""
        tensors = self._list_tensors()
        log = self._log
        after = {name: find_storage(one) for name, one in tensors.items()}
        assigned = {name for name, one in after.items() if one is not before.get(name)}
        written = assigned | {name for name, one in after.items() if one in log.written}
        self.assigned |= assigned
        for name in written & self._initial.keys() - self._changed:
            varies = after[name] in log.varying or self.conversions.has_read_values
            if is_buffer_resized(self._initial[name], tensors[name]):
                del self._initial[name]
            elif varies or not are_identical(tensors[name], self._initial[name]):
                self._changed.add(name)
        self.written |= written
        return written


def _list_non_tensor_changes(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    """Compare two snapshots of a model's attributes; name the new or changed non-tensor ones."""
    return [
        path for path in list_changed_attributes(before, after) if not torch.is_tensor(after[path])
    ]


def find_storage(tensor: Tensor) -> Any:
    """Return a tensor's underlying storage, which it shares with its views and its `.data`.

    Sparse tensors have no single storage, and all give the same placeholder.
    """
    return tensor.untyped_storage() if tensor.layout == torch.strided else Tensor


class StorageAccessLog(LightweightDispatchMode):
    """Dispatch mode that records the tensor storages that torch operations read and write.

    Attributes:
        read: Storages of all arguments.
        written: Storages that were changed in place.
        varying: Storages whose values are random, or computed from the tensors that were passed to
            the constructor.
    """

    def __init__(self, varying: Iterable[Tensor]) -> None:
        super().__init__()
        self.read = WeakSet[Any]()
        self.written = WeakSet[Any]()
        self.varying = WeakSet(map(find_storage, varying))

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, and log its tensors."""
        kwargs = kwargs or {}
        name = operation.__name__.partition(".")[0]
        reads_shape_only = name.startswith("new_") or name.endswith("_like")
        read = [] if reads_shape_only else _list_storages([*args, *kwargs.values()])
        result = operation(*args, **kwargs)
        written = _list_storages(_find_written_arguments(operation, args, kwargs))
        self.read.update(read)
        self.written.update(written)
        is_random = torch.Tag.nondeterministic_seeded in operation.tags
        if is_random or any(one in self.varying for one in read):
            self.varying.update(written + _list_storages(result))
        return result


class _TensorValueReadDetector(TorchFunctionMode):
    """Detects whether user code reads tensor values in Python, and so may branch on them.

    Attributes:
        has_read_values: Whether user code has called a conversion such as `item()` or `bool()`.
    """

    has_read_values = False

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if getattr(func, "__name__", "") in _CONVERSIONS:
            frame: Any = inspect.currentframe()
            dispatchers = ("__torch_function__", "handle_torch_function", func.__name__)
            while frame.f_code.co_name in dispatchers:
                frame = frame.f_back
            self.has_read_values |= not is_known_library_code(frame.f_globals.get("__name__", ""))
        return func(*args, **(kwargs or {}))


def _find_written_arguments(operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the tensor or tensors that a torch operation modifies in place; None if none."""
    is_batch_norm = operation.__name__.endswith("_batch_norm.default")
    # The arguments are the running mean, `training` and the momentum.
    if is_batch_norm and args[3] is not None and args[5] and args[6] != 0:
        return args[3:5]
    is_in_place = "_." in operation.__name__ and is_mutating_operation(operation)
    if is_in_place and torch.Tag.inplace_view not in operation.tags:
        return args[0]
    return kwargs.get("out")


def _list_storages(value: Any) -> list[Any]:
    """Return the storages of a tensor, or of the tensors in nested lists."""
    return [*map(find_storage, list_tensors(value))]


class _AlignedKernelInputLog(LightweightDispatchMode):
    """Dispatch mode that records the storages passed to kernels that need aligned memory."""

    def __init__(self) -> None:
        super().__init__()
        self.read = WeakSet[Any]()

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if _ALIGNED_KERNELS.search(operation.__name__):
            self.read.update(_list_storages([*args, *kwargs.values()]))
        return operation(*args, **kwargs)


def find_parameters_to_align(dry_run: DryRun) -> set[str]:
    """Return the names of trained parameters that need aligned memory in train or eval mode.

    Parameters are views at arbitrary offsets of a flat vector, which kernels such as flash
    attention do not accept. A copy of the model runs on the batch in `dry_run` to see which
    parameters are passed directly to such kernels.
    """
    model = copy_model_sharing_frozen(dry_run.model)
    kernels = _AlignedKernelInputLog()
    with suppress_errors_except_oom(), kernels:
        replace(dry_run, model=model).run_model_and_loss()
        replace(dry_run, model=model.eval()).run_model_and_loss(needs_gradients=False)
    named = model.named_parameters()
    return {name for name, one in named if one.requires_grad and find_storage(one) in kernels.read}
