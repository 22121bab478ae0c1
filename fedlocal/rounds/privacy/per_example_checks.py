"""Check that the model, the loss and the data allow the per-example gradients of DP-SGD."""

from functools import partial
from math import ceil
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.checks.dry_run import translate_user_errors
from fedlocal.objective.checks.padding_check import is_mean_over_examples
from fedlocal.objective.checks.trial_memory import (
    compute_forward_check_batch_limit,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.context_argument import get_loss_name
from fedlocal.objective.layout import BATCH_NORMS
from fedlocal.utils.run_warnings import get_logger

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation

log = get_logger(__name__)

# Number of different targets, and of other examples, on which a loss is tried.
NUM_PROBE_ROWS = 64


def check_per_example_gradients(sim: Simulation) -> None:
    """Raise ValueError if the model, loss or data do not allow per-example gradients."""
    objective = sim.objective
    clients = sim.clients
    remedy = "use GroupNorm in place of BatchNorm, or model.buffers=frozen"
    if names := objective.layout.buffers.names:
        raise ValueError(
            f"the model updates buffers such as {names[0]} in its forward pass. Buffers get no"
            f" noise, so they would leak information about a client's examples; {remedy}"
        )
    has_batch_norm = any(
        isinstance(part, BATCH_NORMS) and part.training for part in objective.model.modules()
    )
    _, is_random_in_eval = objective.random
    # Random outputs cannot show whether examples depend on each other.
    if has_batch_norm or not (objective.rowwise or is_random_in_eval):
        raise ValueError(
            f"the model's output for one example depends on other examples of the batch; {remedy}"
        )
    if objective.sequential_reason:
        raise ValueError(
            f"privacy=example needs keyed random numbers, and {objective.sequential_reason}"
        )
    if objective.in_context is not None:
        raise ValueError(
            f"loss={get_loss_name(objective.in_context)} reads more of its client than one"
            " example, which privacy=example does not account for; use a loss of output and target"
            " alone, or privacy=client"
        )
    if not is_mean_over_examples(objective.loss, objective.y):
        rows = _select_diverse_rows(objective.y)
        subject = "that the loss is a mean over examples, as privacy=example assumes"
        run_check_or_skip_on_oom(
            subject, partial(_check_loss_is_per_example, sim, rows), len(rows), least=2
        )
    if clients.sizes.sum() != np.count_nonzero(clients.held_mask):
        raise ValueError(
            "some examples occur several times, in one client or in several, but privacy=example"
            " accounts for one occurrence; use a partition without redundancy"
        )


def _check_loss_is_per_example(sim: Simulation, rows: Tensor, count: int) -> None:
    """Raise ValueError unless the batch loss is a mean or sum of independent per-example losses.

    DP-SGD builds its gradient from per-example losses, so any other loss would silently optimize a
    different objective. A sum only logs a warning. The loss is tested on at most `count` of the
    training examples with the indices `rows`.
    """
    objective = sim.objective
    rows = rows[:: ceil(len(rows) / count)]
    batches = rows.tensor_split(
        ceil(len(rows) / compute_forward_check_batch_limit(sim.evaluate.batch_size))
    )
    targets = objective.y[rows]
    # At the start all outputs may be equal, which would hide weights.
    perturbation = 0.1 * torch.randn(sim.start.shape, generator=torch.Generator().manual_seed(0))
    key = torch.tensor(0, device=targets.device) if any(objective.random) else ()
    failure = "privacy=example needs the loss of single examples, and computing it fails"
    with objective.drawn_from(key), translate_user_errors(failure):
        point = sim.start + perturbation.to(sim.start)
        output = torch.cat(
            [objective.output(point, sim.initial_parts, objective.x[one]) for one in batches]
        )
        batch_loss = objective.loss(output, targets)
        losses = torch.stack([*map(objective.loss, output.split(1), targets.split(1), strict=True)])
    name = get_loss_name(objective.loss)
    tolerance = torch.finfo(losses.dtype).eps ** 0.5 * losses.abs().sum()
    if abs(batch_loss - losses.mean()) <= tolerance / len(losses):
        return
    if not abs(batch_loss - losses.sum()) <= tolerance:
        raise ValueError(
            f"loss={name} of {len(losses)} examples is {batch_loss:.4g}, but the mean of their"
            f" per-example losses is {losses.mean():.4g}: privacy=example needs a loss in which"
            " examples, their weights and ignored targets do not affect one another"
        )
    log.warning(
        "loss=%s sums over the examples of a batch, but privacy=example takes their mean: the"
        " steps are smaller by a factor of the batch size",
        name,
    )


def _select_diverse_rows(targets: Tensor) -> Tensor:
    """Return the indices of a few examples with varied targets, on which a loss can be tested.

    They are evenly spaced rows of `targets` [n, ...], plus the first row with each of up to
    `NUM_PROBE_ROWS` distinct values, so that rare classes occur too.
    """
    values = []
    first_rows = []
    count = 0
    for block in iterate_target_blocks(targets):
        distinct, first = np.unique(block.reshape(-1).cpu().numpy(), return_index=True)
        values.append(distinct)
        first_rows.append(count + first // block.shape[1:].numel())
        count += len(block)
        # The first row of each distinct value so far.
        distinct, first = np.unique(np.concatenate(values), return_index=True)
        values = [distinct]
        first_rows = [np.concatenate(first_rows)[first]]
    value_indices = np.linspace(0, len(first_rows[0]) - 1, NUM_PROBE_ROWS).astype(int)
    rows = np.linspace(0, count - 1, NUM_PROBE_ROWS).astype(int)
    chosen = np.union1d(first_rows[0][value_indices], rows)
    return torch.from_numpy(chosen).to(targets.device)
