"""Refuse parts of a run that would leak client data, or break the assumptions of DP-SGD."""

from dataclasses import replace
from functools import partial
from math import ceil
from typing import NoReturn

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.objective.checks.dry_run import (
    compute_forward_check_batch_limit,
    run_check_or_skip_on_oom,
    translate_user_errors,
)
from fedlocal.objective.checks.rowwise_check import is_mean_over_examples
from fedlocal.objective.gradients import Batch, LocalParts, StepGradient
from fedlocal.objective.loss_context import get_loss_name
from fedlocal.objective.network.parameter_names import BATCH_NORMS
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.extensions.availability import Availability, get_availability
from fedlocal.rounds.extensions.deadline import get_deadline
from fedlocal.rounds.extensions.guard import get_guard
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.rounds.messages.formats import build_dummy_upload, build_zero_gradient
from fedlocal.rounds.privacy.base import is_unmodified_sampler
from fedlocal.rounds.run_state import init_server
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Strategy, Timing
from fedlocal.slots.adapters.lora import OwnFactors
from fedlocal.slots.mixing import Screening, WeightedMean
from fedlocal.slots.sampling import UniformSampling
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import Tree, leaves

# Beginnings of the columns that are measured on examples which the clients do not train on.
PUBLIC_COLUMN_PREFIXES = ("test_", "validation_", "epsilon")
log = get_logger(__name__)

# Number of different targets, and of other examples, on which a loss is tried.
NUM_PROBE_ROWS = 64


def check_client_dp_strategy(strategy: Strategy) -> None:
    """Raise ValueError if a strategy is incompatible with client-level differential privacy.

    The server must aggregate by a plain weighted mean, and no component may read the clients'
    gradients or losses.
    """
    if isinstance(strategy.mixing, Screening):
        raise ValueError(
            "privacy calibrates its noise to the sensitivity of a mean of clipped updates, and"
            f" mixing={strategy.mixing} may have a larger sensitivity; leave one of the two out"
        )
    if type(strategy.mixing) is not WeightedMean:
        raise ValueError(
            "privacy needs a server that averages models, and this method has"
            f" mixing={strategy.mixing}; use local_sgd, fedavg, fedopt, slowmo, scaffold or feddyn"
        )
    check_no_gradient_or_loss_readers(strategy)


def check_no_gradient_or_loss_readers(strategy: Strategy) -> None:
    """Raise ValueError for strategy components that read gradients or losses of the clients.

    Such values would reach the server without noise, which breaks differential privacy.
    """
    correction = strategy.correction
    period = strategy.period
    sampling = strategy.sampling
    if correction.needs_gradient_exchange:
        _reject_unaccounted_leak(
            f"correction={correction}", "the clients' gradients", "strategy=local_sgd"
        )
    if period.column is not None:
        _reject_unaccounted_leak(
            f"period={period}", f"the clients' {period.column}", "a period that reads no loss"
        )
    if sampling.polls or _has_leaves(sampling.init(1)):
        _reject_unaccounted_leak(f"sampling={sampling}", "what clients report", "sampling=poisson")


def check_no_unaccounted_leaks(sim: Simulation) -> None:
    """Raise ValueError if a run reveals more about clients than client-level DP accounts for.

    Only the noisy sum of clipped updates is accounted for. So clients may not upload optimizer
    state, model buffers or other values, and metrics on their data may not end the run. Also
    refused are `guard.factor`, late updates that count in the next round, and uniform sampling with
    varying availability.
    """
    strategy = sim.strategy
    _, (inner, correction, buffers, loss, *_) = sim.messages.upload.sample
    if _has_leaves(inner):
        _reject_unaccounted_leak(
            f"inner={strategy.inner}", "the optimizer's buffers", "strategy.buffers=reset"
        )
    if _has_leaves(correction):
        remedy = "option II in place of option I, or strategy=local_sgd"
        _reject_unaccounted_leak(
            f"correction={strategy.correction}", "a report of each client", remedy
        )
    if _has_leaves(buffers):
        remedy = "GroupNorm in place of BatchNorm, or model.buffers=personal"
        _reject_unaccounted_leak(
            "buffers=average", "running statistics of the clients' examples", remedy
        )
    if _has_leaves(loss):
        _reject_unaccounted_leak(
            f"mixing={strategy.mixing}", "the clients' losses", "strategy=local_sgd"
        )
    if (factor := get_guard(sim).factor) is not None:
        raise ValueError(
            f"guard.factor={factor:g} lets one client's update decide whether other updates are"
            " aggregated, which privacy does not account for; leave it out, as every update is"
            " clipped"
        )
    if get_deadline(sim).seconds is not None and get_deadline(sim).late == "next_round":
        raise ValueError(
            "deadline.late=next_round lets a client contribute to a round for which it was not"
            " sampled, which privacy does not account for; use late=drop"
        )
    uniform = is_unmodified_sampler(strategy.sampling, UniformSampling) and sim.participation < 1
    if uniform and (availability := get_availability(sim)) != Availability():
        raise ValueError(
            f"with availability={availability}, sampling=uniform favors frequently available"
            " clients, so the privacy accounting is invalid; use sampling=poisson"
        )
    check_no_stopping_on_client_data(sim)


def check_no_stopping_on_client_data(sim: Simulation) -> None:
    """Raise ValueError if a private run stops, or picks its best round, by a metric of the clients.

    That choice would leak client data. Only test metrics, validation metrics and epsilon are
    allowed as `goal.metric` and `checkpoint.best`.
    """
    goal = sim.goal
    best = sim.keep_best
    monitored = []
    if goal.is_set:
        monitored.append(("goal.metric", goal.column))
    if best is not None:
        monitored.append(("checkpoint.best", best.column))
    for key, column in monitored:
        if column in COST_FIELDS:
            _reject_unaccounted_leak(
                f"{key}={column}", "the costs of the sampled clients", "rounds"
            )
        if not column.startswith(PUBLIC_COLUMN_PREFIXES):
            _reject_unaccounted_leak(
                f"{key}={column}", "a measurement on the clients' examples", "test_accuracy"
            )


def check_full_rank_adapters(strategy: Strategy) -> None:
    """Raise ValueError if a private run gives some client a lower LoRA rank than the full adapter.

    Privacy noise is added to whole adapters, including the entries that such a client does not
    train.
    """
    if isinstance(strategy.uplink, OwnFactors) and strategy.uplink.has_unused_ranks:
        raise ValueError(
            "privacy adds noise to whole adapters, also beyond the rank of a client; leave ranks"
            " out, or use ffa_lora"
        )


def check_one_gradient_per_step(sim: Simulation) -> None:
    """Raise ValueError unless clients use their data only for one noisy gradient per local step.

    DP-SGD accounts for nothing else, such as full-batch gradients or a second gradient in a step.
    Asynchronous and clock-dependent runs are refused too, as their steps cannot be counted in
    advance.
    """
    strategy = sim.strategy
    if strategy.reads_all_data or sim.strategy.mixing.clients_choose:
        parts = "correction", "companion"
        readers = (part for part in parts if getattr(getattr(strategy, part), "reads_all_data", 0))
        part = next(readers, "mixing")
        setting = f"{part}={getattr(strategy, part)}"
        _reject_unaccounted_leak(
            setting, "all examples of a client", "strategy=local_sgd", "the private gradients"
        )
    if strategy.sends_gradients:
        setting = f"mixing={strategy.mixing}"
        remedy = "strategy=fedopt H=1, or diloco"
        _reject_unaccounted_leak(
            setting, "the number of targets in a batch", remedy, "the private gradients"
        )
    if _count_step_gradients(sim) > 1:
        unpersonalized = replace(sim, strategy=replace(strategy, companion=None))
        part = "correction" if _count_step_gradients(unpersonalized) > 1 else "companion"
        setting = f"{part}={getattr(strategy, part)}"
        _reject_unaccounted_leak(
            setting, "a second gradient in a step", "strategy=local_sgd", "the private gradient"
        )
    if strategy.timing is Timing.ASYNCHRONOUS:
        raise ValueError(
            "timing=asynchronous has no rounds in which privacy=example could count the steps of"
            " a client; use timing=barrier or overlapped"
        )
    if strategy.period.reads_clock:
        raise ValueError(
            f"period={strategy.period} decides by the clock how many steps clients take, which"
            " privacy=example does not account for; use H"
        )


def _count_step_gradients(sim: Simulation) -> int:
    """Return how many gradients of a mini-batch the strategy reads in a local step."""
    points: list[Tensor] = []

    def record_gradient(x: Tensor, parts: LocalParts, batch: Batch) -> StepGradient:
        points.append(x)
        return build_zero_gradient(x, parts, batch)

    server = init_server(sim.strategy, sim.start, len(sim.clients), sim.averaged_buffers)
    with sim.watch.trial(reports=False):
        build_dummy_upload(
            sim.strategy, sim.personal, sim.init_client_state(), server, record_gradient
        )
    return len(points)


def _has_leaves(tree: Tree) -> bool:
    """Return whether a nested container holds at least one value, such as a tensor."""
    return next(leaves(tree), None) is not None


def _reject_unaccounted_leak(
    setting: str, leaked_data: str, remedy: str, accounted_data: str = "the clipped sum"
) -> NoReturn:
    """Raise ValueError for a setting that reveals client data outside the privacy accounting."""
    raise ValueError(
        f"{setting} reads {leaked_data} in addition to {accounted_data}, which privacy does not"
        f" account for; use {remedy}"
    )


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


@use_full_precision()
@torch.no_grad()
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
