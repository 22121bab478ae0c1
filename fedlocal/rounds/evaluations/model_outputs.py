"""Run a model on an evaluation set in batches, for a `Strategy` or a `fedlocal.Method`.

A `DataLoader` keeps its batches. Other sets are cut into batches of at most `evaluate.batch_size`
examples and `MAX_OUTPUT_ELEMENTS` logits, unless the model's outputs depend on their batch.

A set whose outputs would not fit into memory is scored in chunks. A language model, for example,
has a score for every vocabulary entry at every position: 200 MB for a text of 1024 tokens.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import nan
from typing import Any
from weakref import WeakSet

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedlocal.data.lazy.sources import (
    ExampleSet,
    OrderedBatches,
    needs_per_dataset_batches,
    split_into_eval_batches,
)
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective import Objective
from fedlocal.objective.checks.rowwise_check import ROWWISE_SUBJECT, SMALL_BATCH, restore_batch_axis
from fedlocal.objective.checks.tolerances import (
    are_close,
    are_within_rounding,
    queue_closeness_test,
)
from fedlocal.objective.criteria import CrossEntropy
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import copy_sharing_frozen
from fedlocal.objective.network.model import has_only_builtin_layers
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.scoring.metric_counts import can_compute_from_counts
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.forward_graph import ForwardGraph
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.machine.threads import run_in_threads
from fedlocal.utils.run_warnings import get_logger, log_warning_once
from fedlocal.vectors.trees import Tree, is_absent, leaves

log = get_logger(__name__)

# Images per batch and core in channels-last format; larger batches overflow the core's caches.
# Convolutions and pooling are twice as fast in this format as in channels-first.
IMAGES_PER_BATCH = 128

DEFAULT_BATCH_SIZE = 500
# Maximum number of output elements per batch, unless a single example has more.
MAX_OUTPUT_ELEMENTS = 1 << 24

_warned = WeakSet[object]()


def compute_model_outputs(
    objective: Objective,
    x: Tensor,
    other_parts: LocalParts,
    inputs: Tensor,
    batch_size: int,
    seed: int = 0,
    assumptions: list[Tensor] | None = None,
    graph: ForwardGraph | None = None,
) -> Tensor:
    """Compute the model's outputs on all inputs, [n, ...], in batches of at most `batch_size`.

    The model has the shared parameters x [P], and the personal parameters and buffers
    `other_parts`. `seed` seeds a model that is random in eval mode. All outputs are NaN if a
    parameter is not finite.

    There are two exceptions to `batch_size`: inputs from a `DataLoader` keep the loader's batches,
    and a model whose outputs depend on the rest of their batch gets all inputs at once.

    With a list of `assumptions`, the host does not wait for a GPU to test the parameters and the
    effect of batching. The tests' flags [] are appended, and the result holds only if all are true.
    A `graph` replays the batches where it can.
    """
    key = create_evaluation_rng_key(objective, seed, x)
    are_finite = [t.isfinite().all() for t in leaves((x, other_parts.personal))]
    if assumptions is not None:
        assumptions += are_finite
    elif not all(are_finite):
        sample_output = _compute_batch_output(objective, x, other_parts, inputs[:2], key)
        return sample_output.new_full((len(inputs), *sample_output.shape[1:]), nan)
    forward = partial(_compute_batch_output, objective, x, other_parts, key=key)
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
        joined = _try_channels_last(objective, x, other_parts, inputs, batch_size, forward)
    if objective.separable and joined is None:

        def compute_batches(batches: Sequence[Tensor]) -> list[Tensor]:
            if graph is None:
                return [*map(forward, batches)]
            call_model = partial(_compute_batch_output, objective, key=key)
            return graph.compute_batches(call_model, x, other_parts, batches)

        joined = _try_compute_in_batches(compute_batches, forward, inputs, batch_size, assumptions)
    if joined is not None:
        return joined
    if len(inputs) > batch_size:
        _warn_of_ignored_batch_size(objective, batch_size)
    return forward(inputs)


def _try_channels_last(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    inputs: Tensor,
    batch_size: int,
    compute_reference: Callable[[Tensor], Tensor],
) -> Tensor | None:
    """Compute a CNN's outputs on images [n, C, H, W] in channels-last format, faster on the CPU.

    `compute_reference` computes a batch's outputs in the default format. The result is None if all
    inputs fit in one batch, or if the model fails or gives different outputs in this format.
    Otherwise it is [n, ...]. `x` holds the shared parameters, [P].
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


def _compute_batch_output(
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
    assumptions: list[Tensor] | None = None,
) -> Tensor | None:
    """Compute a model's outputs in batches; None if one batch is enough, or batching changes them.

    `compute_batches` returns the outputs of a list of batches. `compute_reference` returns the
    output of one batch, against which the first examples of `inputs` [n, ...] are checked. For
    `assumptions` see `compute_model_outputs`.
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
    if assumptions is not None:
        assumptions.append(queue_closeness_test(reference[:count], batch_outputs[0][:count]))
    elif not are_close(reference[:count], batch_outputs[0][:count]):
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
    return like.new_full((), seed, dtype=torch.int64) if is_random_in_eval else ()


def compute_max_batch_size(logits_per_example: int) -> int:
    """Return the largest batch size, at least 1, whose logits fit in `MAX_OUTPUT_ELEMENTS`."""
    return max(1, MAX_OUTPUT_ELEMENTS // max(1, logits_per_example))


def split_evaluation_batches(task: Task, examples: ExampleSet, batch_size: int) -> OrderedBatches:
    """Split examples into evaluation batches of at most `batch_size`, fewer for large outputs.

    `task` gives the number of logits per example, and whether the model treats examples
    independently. If it does not, all examples form one batch. A `DataLoader` keeps its batches.
    """
    size = min(batch_size, compute_max_batch_size(task.logit_count))
    batches = OrderedBatches(examples, size, task.is_rowwise)
    if not task.is_rowwise:
        requested_batches = split_into_eval_batches(examples.source.x, examples.rows, batch_size)
        if len(requested_batches) > len(batches):
            _warn_of_ignored_batch_size(task, batch_size)
    return batches


def _warn_of_ignored_batch_size(warn_once_key: object, batch_size: int) -> None:
    """Warn that `evaluate.batch_size` is ignored, as the model needs the whole set in one batch.

    The default batch size causes no warning. `warn_once_key` is an object that identifies the run
    (its task or objective), so that the warning appears only once.
    """
    if batch_size == DEFAULT_BATCH_SIZE or warn_once_key in _warned:
        return
    _warned.add(warn_once_key)
    log.warning(
        "evaluate.batch_size=%d does not apply: the model's output for an example depends on its"
        " batch, so each set is scored whole, as one batch. Usual causes are BatchNorm without"
        " running statistics, and a recurrent layer without batch_first. To choose the batches,"
        " give the set as a DataLoader",
        batch_size,
    )


def can_accumulate_scores(objective: Objective, metrics: CustomMetrics) -> bool:
    """Return whether an evaluation can add up per-batch results instead of keeping all outputs.

    The model must treat examples independently, and one of these conditions must hold:

    - The loss is a plain mean over tokens, and there are no extra `metrics`.
    - The examples are windows of a token stream, which may be huge; the loss is such a mean or a
      (class-weighted) cross-entropy; and all `metrics` can be computed from counts.
    """
    loss = objective.loss
    is_plain = is_mean_over_tokens(loss, objective.y)
    if not objective.separable:
        return False
    if is_plain and not metrics.metrics:
        return True
    are_windows = isinstance(objective.y, LazyWindows) and objective.trimming is None
    is_mean = is_plain or type(loss) is CrossEntropy
    return are_windows and is_mean and can_compute_from_counts(metrics.metrics.values())


@use_full_precision()
def choose_scoring_chunk_size(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    inputs: Tensor,
    max_chunk_size: int,
    metrics: CustomMetrics,
) -> int | None:
    """Return how many examples to score at a time, so that their outputs fit in memory.

    The caller must have checked that the loss and the metrics can be accumulated over batches. The
    model has the shared parameters x [P], and the personal parameters and buffers `parts`.
    `inputs` holds the inputs of the whole set, [n, ...].

    Returns:
        The number of examples; None if the evaluation set is small enough to be scored at once, or
        cannot be split without changing its scores.
    """
    if len(inputs) < 2:
        return None
    key = create_evaluation_rng_key(objective, seed=0, like=x)
    first_output = _compute_batch_output(objective, x, parts, inputs[:1], key=key)
    size = compute_max_batch_size(first_output.numel())
    if len(inputs) <= size or first_output.dim() <= objective.y.dim():
        return None
    if metrics.metrics and first_output.shape[-1] == 1:
        # Metrics treat targets with a single score each as labels, which have no per-class counts.
        return None
    size = min(size, max_chunk_size)
    _, is_random_in_eval = objective.random
    if is_random_in_eval:
        return size
    # A model's output may depend on the batch size, and this may change during a run.
    compute = partial(objective.output, x, parts, inputs[: max(size, 2)], ())
    if first_output.isfinite().any() and not are_within_rounding(
        [first_output], [compute()[:1]], compute
    ):
        return None
    return size
