"""Refuse strategies and optimizers that a user's training loop, or `synchronize`, cannot run."""

from collections.abc import Iterator
from typing import NoReturn

import numpy as np
import torch
from torch.optim import Optimizer

from fedlocal.objective.gradients import Gradients
from fedlocal.slots import Component, Guarantee, Timing
from fedlocal.slots.capabilities import Elementwise, MatchesTorchOptimizer
from fedlocal.slots.component import walk_fields
from fedlocal.slots.correction.chain import has_post_step_correction
from fedlocal.slots.mixing.base import is_weighted_by_batch_size
from fedlocal.slots.period import Period
from fedlocal.slots.sampling import UniformSampling
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number

SECOND_GRADIENT = (
    "this method needs the gradient at a second point in every step, which your training loop does"
    " not compute"
)

SIMULATE = "fedlocal.simulate with runtime='distributed'"


def check_runs_in_user_loop(strategy: Strategy, on_client: str, on_server: str) -> None:
    """Raise ValueError if a strategy needs more from a loop than its optimizer's steps.

    Args:
        strategy: What the user has passed as the strategy.
        on_client: What to use instead if the clients lack something, for the message.
        on_server: The same if the server lacks something.
    """
    if not isinstance(strategy, Strategy):
        raise ValueError(
            f"the method must be what a function of `strategies` returns, got {strategy!r}; write"
            " strategies.vrl_sgd() after import strategies"
        )
    if obstacle := next(_list_obstacles(strategy, on_client, on_server), ""):
        raise ValueError(obstacle)


def _list_obstacles(strategy: Strategy, on_client: str, on_server: str) -> Iterator[str]:
    mixing = strategy.mixing
    correction = strategy.correction
    if strategy.companion is not None:
        yield (
            f"{strategy.companion} trains or evaluates a personalized model on each client, which"
            f" your training loop does not support; use {on_client}"
        )
    if mixing.reads_losses or mixing.clients_choose:
        yield f"{mixing} needs the loss over all examples of a client; use {on_client}"
    if is_weighted_by_batch_size(mixing):
        yield (
            "weights=batch_size needs the batch sizes, which your loop does not report; use"
            f" weights=examples, or {on_client}"
        )
    if strategy.delay:
        yield (
            f"with delay={strategy.delay} clients send before their last step, and fedlocal cannot"
            f" tell which step of your loop is the last; use delay=0, or {on_client}"
        )
    if strategy.sends_gradients:
        yield f"with {mixing} clients send gradients, and your loop takes steps; use {on_client}"
    if mixing.exchanges is not None:
        yield (
            f"with {mixing} clients exchange features in place of their models, which your loop"
            f" does not collect; use {on_client}"
        )
    if mixing.learns_from is not None:
        yield (
            f"with {mixing} the server trains on server-side examples, which your app does not"
            f" provide; use {on_server}"
        )
    if correction.reads_all_data or correction.needs_gradient_exchange:
        yield f"{correction} needs gradients over all examples of a client; use {on_client}"
    if has_post_step_correction(correction):
        yield (
            f"{correction} moves the model after each step, and in your loop fedlocal corrects only"
            f" gradients; use form='paper', or {on_client}"
        )
    if correction.updates_state:
        yield (
            f"{correction} learns from earlier steps or rounds, and your loop does not report them;"
            f" use {on_client}"
        )
    if strategy.timing is Timing.ASYNCHRONOUS or mixing.polls:
        yield (
            f"{mixing} does not have the synchronous rounds that your loop runs; use the `fedlocal`"
            " command"
        )


def needs_guarantee(strategy: Strategy, guarantee: Guarantee) -> bool:
    """Return whether any component of the strategy lists `guarantee` among its requirements.

    A guarantee is an assumption about training, such as that all clients take equally many steps.
    """
    return any(guarantee in part.requires for _, part in strategy.components())


def describe_nonlinear_steps(optimizer: Optimizer) -> str:
    """Return why an optimizer's steps are no known multiple of its gradients; "" if they are."""
    groups = optimizer.param_groups
    keys = ("momentum", "dampening", "nesterov", "maximize")
    if type(optimizer) is not torch.optim.SGD:
        return f"{type(optimizer).__name__} does not take plain SGD steps"
    if len({(float(group["lr"]), *map(group.get, keys)) for group in groups}) > 1:
        return "this SGD has several learning rates"
    return "this SGD has maximize=True" if groups[0]["maximize"] else ""


def _reject_gradient_call(*_: object) -> NoReturn:
    raise AssertionError("the user's loop computes all gradients")


# For a `Client` that begins and ends a round, but takes no steps.
NO_GRADIENTS = Gradients(_reject_gradient_call, _reject_gradient_call)


def check_strategy(strategy: Strategy, examples: float | None) -> None:
    """Raise ValueError if workers that step together in a user's loop cannot run the strategy."""
    check_runs_in_user_loop(strategy, on_client=SIMULATE, on_server=SIMULATE)
    if strategy.suits_clients or strategy.mixing.keeps_buffers:
        raise ValueError(f"{strategy.mixing} trains personalized models; use {SIMULATE}")
    if strategy.adapters is not None:
        raise ValueError(
            f"{strategy.adapters} changes the model's adapters; use a method such as local_sgd,"
            f" which trains them like other parameters, or {SIMULATE}"
        )
    if MatchesTorchOptimizer not in type(strategy.inner).__bases__:
        raise ValueError(
            f"{type(strategy.inner).__name__} is part of this method, and your optimizer would"
            f" replace it; pass your optimizer with local_sgd or diloco, or use {SIMULATE}"
        )
    if strategy.sampling != UniformSampling():
        raise ValueError(
            f"{strategy.sampling} selects clients, but every worker trains in every round; leave"
            " the sampling out"
        )
    if strategy.rounds is not None:
        raise ValueError(
            f"this method ends after {strategy.rounds} round(s), but your loop decides when to end;"
            " use local_sgd with a long period"
        )
    _check_period(strategy.period)
    if examples is not None:
        check_number("examples", examples, "; give this rank's number of examples", above=0)
        return
    small, large = strategy.mixing.weigh(torch.tensor([1.0, 3.0]), torch.ones(2))
    if small != large:
        raise ValueError(
            f"{strategy.mixing} weights the workers by their data; pass this rank's number of"
            " examples as examples=, or use weights='uniform'"
        )


def find_whole_model_component(strategy: Strategy) -> Component | None:
    """Return a component that needs the whole model at once; None if all are `Elementwise`."""
    slots = strategy.correction, strategy.uplink, strategy.downlink, strategy.mixing, strategy.outer
    components = (part for part in walk_fields(slots) if isinstance(part, Component))
    return next((part for part in components if Elementwise not in type(part).__bases__), None)


def _check_period(period: Period) -> None:
    short, long = (period.steps(period.init(), 0, np.array([epoch])) for epoch in (1.0, 1e6))
    if period.reads_clock or Guarantee.EQUAL_STEPS in period.breaks or short != long:
        raise ValueError(
            f"{period} counts epochs or seconds, or lets workers take different numbers of steps;"
            " give the period in steps, such as period=32"
        )
    if period.column not in (None, "local_loss"):
        raise ValueError(
            f"{period} reads {period.column}, which your loop does not report; use"
            " loss='local_loss', and call sync.step(loss)"
        )
