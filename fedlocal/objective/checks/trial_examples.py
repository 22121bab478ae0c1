"""Select the examples on which a model and its loss are tried before the first round."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients import Clients
from fedlocal.objective.checks.rowwise_check import WIDTHS
from fedlocal.objective.network.evaluation_state import has_only_known_code
from fedlocal.objective.network.memory_options import describe_memory_options
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.utils.arrays import IntArray

# Number of examples in the trial before the first round.
NUM_TRIAL_EXAMPLES = 8
# Examples of a trial with `accumulate`: enough for two micro-batches of different sizes.
_FEWEST_TRIAL_EXAMPLES = 3
# Parameters from which trials follow a small batch size, since each takes as long as several steps.
_LARGE_MODEL = 1 << 22


def trim_examples(
    trimming: Trimming | None, inputs: Tensor, targets: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the examples of a trial, without the padding that they all have."""
    if trimming is None:
        return inputs, targets
    length = trimming.length_of(targets)
    return inputs[:, :length].contiguous(), targets[:, :length].contiguous()


def trial_size(accumulate: int, model: nn.Module, batch: int = NUM_TRIAL_EXAMPLES) -> int:
    """Return the batch size of a dry run, given the run's largest batch."""
    if accumulate > 1 or describe_memory_options(model):
        return _FEWEST_TRIAL_EXAMPLES
    # A user's layer may branch on its examples, or on their number.
    if sum(map(Tensor.numel, model.parameters())) < _LARGE_MODEL or not has_only_known_code(model):
        return NUM_TRIAL_EXAMPLES
    # A trial also takes one example less, and a model may refuse less than the run's batch.
    return min(max(batch + 1, _FEWEST_TRIAL_EXAMPLES), NUM_TRIAL_EXAMPLES)


def spread_examples(clients: Clients, count: int) -> IntArray:
    """Return examples spread over this process's clients; those of one client may be alike."""
    chunks = [chunk for k in clients.present for chunk in clients.chunks[k]]
    held = np.concatenate(chunks or [np.zeros(1, int)])
    return held[np.linspace(0, len(held) - 1, count).astype(int)]


def first_examples(clients: Clients, client: int, count: int) -> IntArray:
    """Return the first `count` examples of a client, without a copy of all of them."""
    return np.concatenate([chunk[:count] for chunk in clients.chunks[client]])[:count]


def probe_inputs(clients: Clients, pool: Callable[[IntArray], tuple[Tensor, Tensor]]) -> Tensor:
    """Return inputs of this process's examples, or random inputs if it has no examples."""
    if clients.here is None:
        return pool(np.arange(min(len(clients.x), max(WIDTHS))))[0]
    if not clients.here:
        return draw_stand_ins(*pool(np.zeros(max(WIDTHS), int)))[0]
    return pool(np.concatenate([clients.examples(k) for k in clients.here])[: max(WIDTHS)])[0]


def limit_probe(inputs: Tensor, model: nn.Module) -> Tensor:
    """Return only a small batch of the `probe_inputs` if the model is set to save memory."""
    return inputs[:NUM_TRIAL_EXAMPLES] if describe_memory_options(model) else inputs


def draw_stand_ins(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Draw random stand-ins for examples on other machines; zeros could hide buffer changes."""
    if not x.is_floating_point():
        return x, y
    generator = torch.Generator().manual_seed(NUM_TRIAL_EXAMPLES)
    return torch.randn(x.shape, generator=generator, dtype=x.dtype).to(x), y
