"""Select the examples on which a model and its loss are tried before the first round."""

from collections.abc import Callable, Iterator
from math import ceil
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients import Clients, are_all_clients_remote
from fedlocal.objective.checks.rowwise_check import PROBE_BATCH_SIZES
from fedlocal.objective.checks.trial_memory import (
    compute_forward_check_batch_limit,
    compute_gradient_check_batch_limit,
)
from fedlocal.objective.network.evaluation_state import has_only_builtin_layers
from fedlocal.objective.network.memory_options import describe_memory_options
from fedlocal.objective.network.variables import select_third_party_callables
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.utils.arrays import IntArray

# Number of examples in the trial before the first round.
NUM_TRIAL_EXAMPLES = 8
# Examples of a trial with `accumulate`: enough for two micro-batches of different sizes.
_FEWEST_TRIAL_EXAMPLES = 3
# From this parameter count on, the run's batch size caps a trial, which costs several steps.
_LARGE_MODEL = 1 << 22
# Clients among which a trial looks for the one with most labels.
_COMPARED_CLIENTS = 32


class DryRunBatchSizes(NamedTuple):
    """Batch sizes for the trial calls that check a model before the first round.

    Attributes:
        forward: Batch size of a trial without gradients.
        gradient: Batch size of a trial with gradients.
        covered: Total number of examples in all batches of a trial with gradients.
        least: Smallest batch size to retry with when out of memory. It is 2 unless the run itself
            uses single examples, which a model may refuse.
    """

    forward: int
    gradient: int
    covered: int
    least: int


def choose_dry_run_batch_sizes(
    model: nn.Module, loss: Any, batch_size: int, num_micro_batches: int, has_custom_forward: bool
) -> DryRunBatchSizes:
    """Choose the batch sizes for checking a model before the first round.

    Args:
        model: The model.
        loss: The loss; None for the default loss.
        batch_size: The largest batch size of the run.
        num_micro_batches: Number of micro-batches per batch.
        has_custom_forward: Whether the model is called on structured batches or by a user's forward
            function, instead of as `model(inputs)`.
    """
    is_known = loss is None or not select_third_party_callables([loss])
    count = choose_num_dry_run_examples(
        num_micro_batches, model, batch_size if is_known else NUM_TRIAL_EXAMPLES
    )
    if has_custom_forward:
        count = min(choose_num_dry_run_examples(num_micro_batches, model), batch_size)
    size = min(count, compute_gradient_check_batch_limit(batch_size))
    covered = size if is_known and has_only_builtin_layers(model) else count
    return DryRunBatchSizes(count, size, covered, 1 if batch_size <= num_micro_batches else 2)


def trim_trailing_padding(
    trimming: Trimming | None, inputs: Tensor, targets: Tensor
) -> tuple[Tensor, Tensor]:
    """Cut unneeded trailing padding from a batch of token sequences; return inputs and targets.

    The batch gets the shortest length that `trimming` allows and that keeps all non-ignored
    targets. If `trimming` is None, the batch is returned unchanged.
    """
    if trimming is None:
        return inputs, targets
    length = trimming.find_length(targets)
    return inputs[:, :length].contiguous(), targets[:, :length].contiguous()


def choose_num_dry_run_examples(
    num_micro_batches: int, model: nn.Module, batch_size: int = NUM_TRIAL_EXAMPLES
) -> int:
    """Return how many examples, from 3 to 8, to test a model on before training starts.

    Large models, and runs that are configured to save memory, get fewer examples.

    Args:
        num_micro_batches: The number of micro-batches per batch in gradient accumulation.
        model: The model.
        batch_size: The largest batch size of the run.
    """
    if num_micro_batches > 1 or describe_memory_options(model):
        return _FEWEST_TRIAL_EXAMPLES
    # A user's layer may branch on its examples, or on their number.
    if sum(map(Tensor.numel, model.parameters())) < _LARGE_MODEL or not has_only_builtin_layers(
        model
    ):
        return NUM_TRIAL_EXAMPLES
    return min(compute_gradient_check_batch_limit(batch_size), NUM_TRIAL_EXAMPLES)


def select_evenly_spaced_examples(clients: Clients, count: int) -> IntArray:
    """Return `count` example indices, evenly spaced over the data of all clients in this process.

    This gives a more varied test batch than the examples of a single client would.
    """
    chunks = [chunk for k in clients.present for chunk in clients.chunks[k]]
    indices = np.concatenate(chunks or [np.zeros(1, int)])
    return indices[np.linspace(0, len(indices) - 1, count).astype(int)]


def select_first_examples(clients: Clients, client: int, count: int) -> IntArray:
    """Return the dataset indices of a client's first `count` examples."""
    return np.concatenate([chunk[:count] for chunk in clients.chunks[client]])[:count]


def select_diverse_batch(clients: Clients, count: int) -> IntArray:
    """Return the indices of at most `count` examples of one client, with varied labels.

    Among the first 32 clients in this process, the one with the most distinct labels is chosen.
    """
    candidates = clients.present[:_COMPARED_CLIENTS].tolist()
    if not candidates:
        return select_evenly_spaced_examples(clients, count)

    def read_labels(client: int) -> Any:
        rows = clients.examples(client).astype(np.int64)
        return clients.y[rows].cpu().double().numpy() if clients.y.dim() == 1 else rows

    client = max(candidates, key=lambda one: len(np.unique(read_labels(one))))
    rows = clients.examples(client)[np.argsort(read_labels(client), kind="stable")]
    count = min(count, int(clients.widths(count)[client]))
    return rows[np.linspace(0, len(rows) - 1, count).astype(int)].astype(np.int64)


def iterate_probe_batches(
    clients: Clients,
    read_examples: Callable[[IntArray], tuple[Tensor, Tensor]],
    model: nn.Module,
    batch_size: int,
) -> Iterator[Tensor]:
    """Yield batches of inputs for testing whether an output depends on the rest of its batch.

    Args:
        clients: The clients; if all are remote, the inputs are random.
        read_examples: Maps example indices to the model's inputs and the targets.
        model: The model; it gets fewer examples if it is configured to save memory.
        batch_size: The batch size of evaluations.
    """
    count = NUM_TRIAL_EXAMPLES if describe_memory_options(model) else max(PROBE_BATCH_SIZES)
    size = min(count, compute_forward_check_batch_limit(batch_size))
    if are_all_clients_remote(clients.here):
        yield draw_placeholder_examples(*read_examples(np.zeros(size, int)))[0]
        return
    rows = np.arange(min(len(clients.x), count))
    if clients.here is not None:
        rows = np.concatenate([clients.examples(k) for k in clients.here])[:count]
    # Neighbors may be alike, as in data that are sorted by length.
    places = np.resize(rows, (min(size, len(rows)), ceil(len(rows) / size)))
    yield from (read_examples(column.copy())[0] for column in places.T)


def draw_placeholder_examples(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return stand-in (inputs, targets) for testing a model when all real examples are remote.

    The inputs are Gaussian noise in the shape of `x`, because zeros could hide that the model
    changes its buffers. Integer inputs, and the targets `y`, are returned unchanged.
    """
    if not x.is_floating_point():
        return x, y
    generator = torch.Generator().manual_seed(NUM_TRIAL_EXAMPLES)
    return torch.randn(x.shape, generator=generator, dtype=x.dtype).to(x), y
