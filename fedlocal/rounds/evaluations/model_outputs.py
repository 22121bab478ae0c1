"""Outputs of a model on a whole set of examples, in batches."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import nan
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedlocal.data.lazy.sources import needs_per_dataset_batches, split_into_eval_batches
from fedlocal.objective import Objective
from fedlocal.objective.checks.rowwise_check import ROWWISE_SUBJECT, SMALL_BATCH, restore_batch_axis
from fedlocal.objective.checks.tolerances import are_close, are_within_rounding
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.evaluation_state import has_only_builtin_layers
from fedlocal.objective.network.frozen import copy_sharing_frozen
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.evaluations.batching import warn_of_ignored_batch_size
from fedlocal.utils.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger, log_warning_once
from fedlocal.utils.threads import run_in_threads
from fedlocal.vectors.trees import Tree, is_absent, leaves

log = get_logger(__name__)

# Images per batch and core in channels-last format; larger batches overflow the core's caches.
# Convolutions and pooling are twice as fast in this format as in channels-first.
IMAGES_PER_BATCH = 128


def compute_model_outputs(
    objective: Objective,
    x: Tensor,
    other_parts: LocalParts,
    inputs: Tensor,
    batch_size: int,
    seed: int = 0,
) -> Tensor:
    """Compute the model's outputs on all inputs, [n, ...], in batches of at most `batch_size`.

    The model has the shared parameters x [P], and the personal parameters and buffers
    `other_parts`. `seed` seeds a model that is random in eval mode. All outputs are NaN if a
    parameter is not finite.

    There are two exceptions to `batch_size`: inputs from a `DataLoader` keep the loader's batches,
    and a model whose outputs depend on the rest of their batch gets all inputs at once.
    """
    key = create_evaluation_rng_key(objective, seed, x)
    if not all(bool(t.isfinite().all()) for t in leaves((x, other_parts.personal))):
        sample_output = compute_batch_output(objective, x, other_parts, inputs[:2], key)
        return sample_output.new_full((len(inputs), *sample_output.shape[1:]), nan)
    forward = partial(compute_batch_output, objective, x, other_parts, key=key)
    _, is_random_in_eval = objective.random
    draws_per_batch = is_random_in_eval and objective.separable and len(inputs) > batch_size
    if needs_per_dataset_batches(inputs) or draws_per_batch:
        batches = split_into_eval_batches(
            inputs, np.arange(len(inputs)), batch_size, objective.separable
        )
        keys = (key if is_absent(key) else key + number for number in range(len(batches)))
        return torch.cat([forward(inputs[rows], key=next(keys)) for rows in batches])
    joined = None
    if objective.rowwise and is_absent(key) and _is_cnn_on_cpu(objective, inputs):
        joined = _try_channels_last(
            objective, x, other_parts, inputs, batch_size=batch_size, compute_reference=forward
        )
    if objective.separable and joined is None:
        joined = _try_compute_in_batches(
            lambda parts: [*map(forward, parts)], forward, inputs, batch_size
        )
    if joined is not None:
        return joined
    if len(inputs) > batch_size:
        warn_of_ignored_batch_size(objective, batch_size)
    return forward(inputs)


def _try_channels_last(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    inputs: Tensor,
    batch_size: int,
    compute_reference: Callable[[Tensor], Tensor],
) -> Tensor | None:
    """Compute a CNN's outputs in channels-last format, which is faster on the CPU.

    Args:
        objective: Model and loss.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        inputs: All images, [n, C, H, W].
        batch_size: Maximum number of images per batch.
        compute_reference: Computes a batch's outputs in the default format, as a check.

    Returns:
        The outputs, [n, ...]. None if all inputs fit in one batch, or if the model fails or gives
        different outputs in this format.
    """
    # Cores that share a batch wait for one another at every operation, and for long where other
    # programs run. So each core takes separate batches, unless the model has code of the user,
    # which may keep state.
    cores = torch.get_num_threads() if has_only_builtin_layers(objective.evaluated) else 1
    cores_share_batches = cores < torch.get_num_threads()
    size = batch_size if cores_share_batches else min(batch_size, IMAGES_PER_BATCH)
    compute_batches = partial(_compute_channels_last, objective, x, parts, cores)
    # A model may depend on the layout, or fail.
    with suppress(RuntimeError):
        return _try_compute_in_batches(compute_batches, compute_reference, inputs, size)
    return None


def compute_batch_output(
    objective: Objective, x: Tensor, parts: LocalParts, inputs: Tensor, key: Tree
) -> Tensor:
    """Run the model in eval mode on one batch, and return its outputs, [n, ...].

    The model has the shared parameters x [P], and the personal parameters and buffers `parts`.
    `key` is the seed of a model that is random in eval mode, and () for any other model.
    """
    return restore_batch_axis(objective.output(x, parts, inputs, key), inputs)


def _is_cnn_on_cpu(objective: Objective, inputs: Tensor) -> bool:
    """Return whether the inputs are images on the CPU and the model has a `Conv2d` layer."""
    layers = objective.evaluated.modules()
    on_cpu = inputs.device.type == "cpu" and inputs.dim() == 4
    return on_cpu and any(isinstance(layer, nn.Conv2d) for layer in layers)


def _try_compute_in_batches(
    compute_batches: Callable[[Sequence[Tensor]], list[Tensor]],
    compute_reference: Callable[[Tensor], Tensor],
    inputs: Tensor,
    batch_size: int,
) -> Tensor | None:
    """Compute a model's outputs in batches, and verify that batching does not change them.

    Args:
        compute_batches: Returns the outputs of a list of batches.
        compute_reference: Returns the output of one batch, to check the first examples against.
        inputs: All inputs, [n, ...].
        batch_size: Batch size.

    Returns:
        The concatenated outputs; None if one batch is enough, or if the check fails.
    """
    if len(inputs) <= batch_size:
        return None
    batch_outputs = compute_batches(inputs.split(batch_size))
    # A model may look at the number of its examples, and change during a run.
    probe_size = min(SMALL_BATCH, batch_size - 1) if batch_size > 1 else 2
    count = min(probe_size, batch_size)
    compute = partial(compute_reference, inputs[:probe_size])
    try:
        reference = compute()
    except Exception as error:
        if probe_size <= batch_size or not is_out_of_memory(error):
            raise
        log_warning_once(log, f"not enough memory: skipped the check {ROWWISE_SUBJECT}")
        return torch.cat(batch_outputs)
    if not are_close(reference[:count], batch_outputs[0][:count]):
        # A GPU may use TF32 for batches of one size and not for those of another.
        with use_full_precision():
            first = compute_batches([inputs[:batch_size]])[0]
            if not are_within_rounding([compute()[:count]], [first[:count]], compute):
                return None
    return torch.cat(batch_outputs)


def _compute_channels_last(
    objective: Objective, x: Tensor, parts: LocalParts, cores: int, batches: Sequence[Tensor]
) -> list[Tensor]:
    """Run the model on each batch of images in channels-last format, using `cores` threads.

    The model has the shared parameters x [P], and the personal parameters and buffers `parts`.
    """
    copies = [
        replace(objective, evaluated=copy_sharing_frozen(objective.evaluated)) for _ in range(cores)
    ]
    batch_outputs: dict[int, Tensor] = {}

    def compute(core: int) -> None:
        with _ViewAsReshapeMode():
            for number in range(core, len(batches), cores):
                inputs = batches[number]
                batch_outputs[number] = copies[core].output(
                    x, parts, inputs, layout=torch.channels_last
                )

    run_in_threads(compute, range(cores), sum(batch.numel() for batch in batches))
    return [batch_outputs[number] for number in range(len(batches))]


class _ViewAsReshapeMode(TorchFunctionMode):
    """A context in which `Tensor.view` acts as `Tensor.reshape`, and so copies if it must.

    Models flatten images with `view`, which fails in channels-last format.
    """

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        reshapes = func is Tensor.view and not kwargs and not isinstance(args[1], torch.dtype)
        return (Tensor.reshape if reshapes else func)(*args, **(kwargs or {}))


def create_evaluation_rng_key(objective: Objective, seed: int, like: Tensor) -> Tree:
    """Return `seed` as a tensor on the device of `like`; () if eval mode is deterministic."""
    _, is_random_in_eval = objective.random
    return torch.tensor(seed, device=like.device) if is_random_in_eval else ()
