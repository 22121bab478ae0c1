"""Check an assembled objective's settings, its evaluation and its gradients."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedlocal.data.clients import Clients
from fedlocal.objective.checks.accumulation_check import check_gradient_accumulation
from fedlocal.objective.checks.batch_checks import inspect_context_loss
from fedlocal.objective.checks.gradient_check import check_gradient_matches_backward
from fedlocal.objective.checks.micro_batch_check import ACCUMULATION_CHECK
from fedlocal.objective.checks.trial_examples import (
    select_diverse_batch,
    select_evenly_spaced_examples,
    trim_trailing_padding,
)
from fedlocal.objective.checks.trial_memory import (
    make_equal_size_batch_slices,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.attributes import (
    exclude_torchmetrics_paths,
    restore_attributes_on_exit,
)
from fedlocal.objective.network.evaluation_state import ensure_stateless_evaluation
from fedlocal.objective.network.writes import refuse_stateful_attribute
from fedlocal.objective.objective import Objective
from fedlocal.objective.stages.loss_choice import ChosenLoss
from fedlocal.objective.stages.placement import PlacedModel


def check_settings(objective: Objective, placed: PlacedModel) -> None:
    """Raise ValueError if the objective's settings do not fit together, or do not fit the dtype."""
    objective.check(placed.like.dtype)
    if objective.layout.shared.held and objective.l2 and objective.clip_norm is not None:
        raise ValueError(
            f"l2={objective.l2:g} would include this method's base layers in the gradient that"
            " clip_norm clips; give the strategy a weight_decay instead"
        )


def verify_objective(
    objective: Objective,
    initial: Tensor,
    local_parts: LocalParts,
    placed: PlacedModel,
    chosen: ChosenLoss,
    accumulate: int,
) -> Objective:
    """Try an objective at the model's initial values, and return it as the run must use it.

    The result accumulates gradients over `accumulate` parts of a batch, and evaluates on copies of
    the model if evaluations would otherwise leave state in it.

    Raises:
        ValueError: A gradient differs from that of a plain `backward()`.
    """
    rows = torch.from_numpy(chosen.sample).to(objective.x.device)
    inputs, _ = trim_trailing_padding(objective.trimming, objective.x[rows], objective.y[rows])
    if placed.task is None:
        objective = ensure_stateless_evaluation(objective, initial, local_parts, inputs)
    with restore_attributes_on_exit(placed.model) if objective.writes.attributes else nullcontext():
        placed.run_check(
            "that all parameters get their gradients",
            partial(
                _check_gradients, objective, initial, local_parts, rows[: placed.sizes.covered]
            ),
        )
    if state := exclude_torchmetrics_paths(placed.model, objective.writes.attributes):
        refuse_stateful_attribute(state[0])
    if accumulate > 1:
        objective = replace(objective, accumulate=accumulate)
        check = partial(
            _check_accumulation, objective, initial, local_parts, chosen.examples.clients
        )
        run_check_or_skip_on_oom(ACCUMULATION_CHECK, check, len(chosen.sample), least=2)
    if objective.in_context is None:
        return objective
    return inspect_context_loss(objective, initial, local_parts, chosen.dry_run, placed.sizes)


def _check_gradients(
    objective: Objective, initial: Tensor, local_parts: LocalParts, rows: Tensor, batch_size: int
) -> None:
    """Compare the gradient with that of a plain `backward()` on some rows, batch by batch."""
    for batch in make_equal_size_batch_slices(len(rows), batch_size):
        check_gradient_matches_backward(objective, initial, local_parts, rows[batch])


def _check_accumulation(
    objective: Objective,
    initial: Tensor,
    local_parts: LocalParts,
    clients: Clients,
    batch_size: int,
) -> None:
    """Raise ValueError if gradient accumulation changes the gradient of a sample training batch."""
    # Examples of different clients may have no common collation.
    select = select_evenly_spaced_examples if objective.task is None else select_diverse_batch
    rows = torch.from_numpy(select(clients, batch_size))
    check_gradient_accumulation(objective, initial, local_parts, rows.to(initial.device))
