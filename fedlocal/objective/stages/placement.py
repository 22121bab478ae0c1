"""Copy a user's model and the training examples to the device of a run."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.clients import Clients
from fedlocal.data.memory_check import suggest_streaming_on_oom
from fedlocal.data.pixels import Scale
from fedlocal.objective.checks.trial_examples import (
    DryRunBatchSizes,
    choose_dry_run_batch_sizes,
    trim_trailing_padding,
)
from fedlocal.objective.checks.trial_memory import run_check_or_skip_on_oom
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import compute_frozen_checksums
from fedlocal.objective.network.model import check_parameter_dtype, split_shared_and_personal
from fedlocal.objective.objective import Loss
from fedlocal.objective.options import ModelOptions, StepOptions
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.objective.training_copy import copy_model_for_training
from fedlocal.slots.adapters import Adapters
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import ParamSpec

log = get_logger(__name__)

# From this parameter count on, a run warns that its dry runs on a CPU are slow.
_SLOW_TO_CHECK = 200_000_000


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
