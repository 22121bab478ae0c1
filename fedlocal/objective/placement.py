"""The first stages of an objective: place the model and the examples, and choose the loss."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.arrays import match_device_and_float_dtype, suggest_streaming_on_oom
from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.pixels import Scale
from fedlocal.objective.checks.dry_run import (
    DryRun,
    retry_with_smaller_batches,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.loss_choice import (
    check_all_targets,
    choose_cross_entropy,
    choose_default_loss,
)
from fedlocal.objective.checks.set_sample import (
    DryRunBatchSizes,
    choose_dry_run_batch_sizes,
    select_first_examples,
    trim_trailing_padding,
)
from fedlocal.objective.checks.trimming_check import find_safe_padding_trimming
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import Layout
from fedlocal.objective.loss_context import drop_context_argument, warn_of_unannotated_context
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import (
    FrozenParameterGuard,
    clone_shared_frozen_parameters,
    compute_frozen_checksums,
    copy_sharing_frozen,
    find_shareable_frozen_parameters,
)
from fedlocal.objective.network.model import (
    check_model,
    check_parameter_dtype,
    check_parameter_values,
    copy_model_sharing_frozen,
    copy_model_to_device,
    copy_with_separate_parameters,
    freeze_parameters,
    has_custom_train_method,
    parse_dtype,
    split_shared_and_personal,
)
from fedlocal.objective.network.upcasting import list_upcast_parameters
from fedlocal.objective.objective import Loss, ModelOptions, StepOptions
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.component import find_custom_components
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.device import check_model_fits_in_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.lora import Adapter
from fedlocal.vectors.trees import ParamSpec

log = get_logger(__name__)

# From this parameter count on, a run warns that its dry runs on a CPU are slow.
_SLOW_TO_CHECK = 200_000_000

# Fewest copies of the trained parameters that a run holds; most runs hold 20 to 40.
_MIN_MODEL_COPIES = 6


@dataclass(frozen=True)
class PlacedModel:
    """The run's copy of a user's model, and the settings of its dry runs.

    Attributes:
        model: The copy on the device.
        task: Calls the model on a batch of any structure; None calls `model(inputs)`.
        options: The frozen and personal parameters, the treatment of buffers, and the L2 penalty.
        shared: The parameters that clients exchange.
        personal: The parameters that stay with a client.
        like: A parameter with the device and dtype of the run.
        sizes: The batch sizes of the dry runs.
        frozen_checksums: The checksums of the frozen parameters before any dry run.
    """

    model: nn.Module
    task: Task | None
    options: ModelOptions
    shared: ParamSpec
    personal: ParamSpec
    like: Tensor
    sizes: DryRunBatchSizes
    frozen_checksums: dict[str, int]

    def run_check[Result](self, subject: str, check: Callable[[int], Result]) -> Result | None:
        """Run a check with the largest batch size that fits; warn and return None if none does."""
        return run_check_or_skip_on_oom(subject, check, self.sizes.gradient, self.sizes.least)


@dataclass(frozen=True)
class Examples:
    """The training examples on the device.

    Attributes:
        clients: The assignment of the examples to clients.
        x: All inputs, [n, ...].
        y: All targets, [n, ...].
        scale: Normalization of images that are stored as bytes; None if `x` needs none.
        trimming: Lengths to which batches of padded sequences are trimmed; None for no trimming.
    """

    clients: Clients
    x: Tensor
    y: Tensor
    scale: Scale | None
    trimming: Trimming | None = None

    def read(self, rows: IntArray) -> tuple[Tensor, Tensor]:
        """Return the inputs and targets of some rows, as the model and the loss receive them."""
        ids = torch.from_numpy(rows).to(self.x.device)
        inputs = self.x[ids] if self.scale is None else self.scale.normalize(self.x[ids])
        return trim_trailing_padding(self.trimming, inputs, self.y[ids])


def place_model(
    model: nn.Module,
    loss: Loss | None,
    largest_batch: int,
    options: ModelOptions,
    steps: StepOptions,
    device: torch.device,
    dtype: torch.dtype | str | None,
    adapters: Adapters | None,
    copies_frozen: bool,
    task: Task | None,
) -> PlacedModel:
    """Copy a model to the device, and divide its parameters; see `build_objective`."""
    model, adapted = copy_model_for_training(
        model, options, device=device, dtype=dtype, adapters=adapters, copies_frozen=copies_frozen
    )
    checksums = compute_frozen_checksums(model)
    sizes = choose_dry_run_batch_sizes(
        model, loss, largest_batch, steps.accumulate, task is not None
    )
    shared, personal = split_shared_and_personal(model, options.personal)
    shared = replace(shared, adapters=adapted)
    named = dict(model.named_parameters())
    like = named[shared.names[0]]
    check_parameter_dtype(like.dtype)
    if like.is_cpu and (total := sum(map(Tensor.numel, named.values()))) >= _SLOW_TO_CHECK:
        log.warning("checking a model of %s parameters, which may take minutes", f"{total:,}")
    return PlacedModel(model, task, options, shared, personal, like, sizes, checksums)


def place_examples(clients: Clients, like: Tensor) -> Examples:
    """Move the training examples to the device of `like`, and their floats to its dtype."""
    with suggest_streaming_on_oom(clients.x.nbytes + clients.y.nbytes):
        x = match_device_and_float_dtype(clients.x, like, "x")
        y = match_device_and_float_dtype(clients.y, like, "y")
    return Examples(clients, x, y, None if clients.pixels is None else clients.pixels.scale(like))


def flatten_model(model: nn.Module, layout: Layout, like: Tensor) -> tuple[Tensor, LocalParts]:
    """Flatten a model's tensors into vectors with the dtype of `like`.

    Where possible, the model's shared parameters become views of the returned vector, to save
    memory.

    Returns:
        The vector [P] of the parameters that clients exchange, and the vectors of the personal
        parameters and the buffers. `layout` assigns the tensors to these three groups.
    """
    named = dict(model.named_parameters()) | dict(model.named_buffers())
    local_parts = LocalParts(
        layout.personal.flat(named, like) if layout.personal.names else (),
        layout.buffers.flat(named, like) if layout.buffers.names else (),
    )
    initial = layout.shared.flat(named, like)
    # A GPU's kernels may need aligned weights, and a custom `train()` may write to parameters.
    if initial.is_cpu and not has_custom_train_method(model):
        parameters = dict(model.named_parameters())
        for name, view in layout.shared.named(initial).items():
            one = parameters[name]
            is_plain = type(one) is nn.Parameter
            if is_plain and (one.dtype, one.stride()) == (view.dtype, view.stride()):
                one.data = view
    return initial, local_parts


def copy_model_for_training(
    model: nn.Module,
    options: ModelOptions,
    *,
    device: torch.device,
    dtype: torch.dtype | str | None,
    adapters: Adapters | None,
    copies_frozen: bool,
) -> tuple[nn.Module, tuple[Adapter, ...]]:
    """Validate the user's model, and copy it to the run's device and dtype for training.

    The parameters in `options.frozen` are frozen, and `adapters`, if given, prepares the model's
    LoRA adapters. Large or quantized frozen parameters may still share memory with the original.
    `copies_frozen` clones the large ones if memory suffices and no parameter is upcast.

    Returns:
        The copy in train mode, and the descriptions of its adapters; () if `adapters` is None.
    """
    check_model(model)
    original = model
    # A user's `prepare` may write to any parameter.
    shared = () if adapters is not None and find_custom_components(adapters) else model.parameters()
    model = copy_model_to_device(model, device, parse_dtype(dtype), shared)
    freeze_parameters(model, options.frozen)
    check_parameter_values(model)
    adapted = () if adapters is None else adapters.prepare(model)
    trained = (one for one in model.parameters() if one.requires_grad and one.is_cpu)
    check_model_fits_in_memory(sum(one.nbytes for one in trained), _MIN_MODEL_COPIES)
    model = copy_with_separate_parameters(model)
    _check_eval_keeps_frozen_weights(model)
    # A model's own `train()` may freeze further parameters.
    frozen = [one for one in model.parameters() if not one.requires_grad]
    model.train()
    for parameter in frozen:
        parameter.requires_grad_(False)
    if copies_frozen and not any(True for _ in list_upcast_parameters(model)):
        clone_shared_frozen_parameters(model, original)
    return model, adapted


@torch.no_grad()
def _check_eval_keeps_frozen_weights(model: nn.Module) -> None:
    """Raise ValueError if switching a model to eval mode changes a frozen parameter.

    This happens when a layer merges LoRA weights in `eval()`. All copies of the model share the
    frozen parameters, so the change would corrupt their results.
    """
    if not has_custom_train_method(model) or not (
        frozen := find_shareable_frozen_parameters(model)
    ):
        return
    trial = copy_sharing_frozen(model)
    copies = find_shareable_frozen_parameters(trial)
    with FrozenParameterGuard(trial) as barrier:
        trial.train()
        for parameter in (one for one in trial.parameters() if one.requires_grad):
            # Untrained adapters are zero, so merging them would change nothing.
            parameter += 0.02
        trial.eval()
    for name, parameter in frozen.items():
        is_replaced = copies[name].data_ptr() != parameter.data_ptr()
        if name in barrier.changed or (is_replaced and not torch.equal(copies[name], parameter)):
            raise ValueError(
                f"the model's eval() changes the frozen parameter {name}, so its scores would be"
                " wrong; turn that off, as merge_weights=False does for the layers of loralib"
            )


@dataclass(frozen=True)
class ChosenLoss:
    """The loss of a run, and the examples on which it was tried.

    Attributes:
        loss: The user's loss, which may take a `LossContext`, or the default loss.
        criterion: That loss as a function of outputs and targets alone.
        examples: The training examples, with the targets in the shape that the loss needs.
        sample: The rows of the examples for dry runs.
        dry_run: The model and the criterion with the first of these examples.
    """

    loss: Any
    criterion: Loss
    examples: Examples
    sample: IntArray
    dry_run: DryRun


def add_safe_trimming(placed: PlacedModel, examples: Examples, loss: Loss | None) -> Examples:
    """Return the examples with the lengths to which their padding can be cut, if there are any."""
    if placed.task is not None or isinstance(examples.x, StreamedInputs):
        return examples
    trimming = find_safe_padding_trimming(placed.model, loss, examples.x, examples.y)
    return replace(examples, trimming=trimming)


def choose_loss(placed: PlacedModel, examples: Examples, loss: Any) -> ChosenLoss:
    """Return the loss of a run: `loss`, or a default that fits the outputs and targets.

    Raises:
        ValueError: The model, the loss and the targets do not fit together.
    """
    sizes = placed.sizes
    output = None
    if placed.task is None:
        sample = np.arange(min(len(examples.x), sizes.forward))
        first_run = DryRun(placed.model, cross_entropy, *examples.read(sample))

        def compute_output(size: int) -> Tensor:
            model = copy_model_sharing_frozen(placed.model).eval()
            with torch.no_grad():
                return replace(first_run, model=model).select(slice(size)).compute_output()

        output = retry_with_smaller_batches(compute_output, len(sample), sizes.least)
        if loss is None:
            loss = choose_default_loss(output, examples.y)
            if loss is squared_error and examples.y.dim() == 1:
                examples = replace(examples, y=examples.y[:, None])
        elif loss is cross_entropy and examples.y.dim() > 2:
            loss = choose_cross_entropy(output, examples.y)
    else:
        largest_client = int(examples.clients.sizes.argmax())
        sample = select_first_examples(examples.clients, largest_client, sizes.forward)
    criterion = drop_context_argument(loss)
    warn_of_unannotated_context(loss)
    dry_run = DryRun(placed.model, criterion, *examples.read(sample), placed.task)
    if output is not None:
        with torch.no_grad():
            check_all_targets(criterion, dry_run, examples.y, output)
    return ChosenLoss(loss, criterion, examples, sample, dry_run.select(slice(sizes.covered)))
