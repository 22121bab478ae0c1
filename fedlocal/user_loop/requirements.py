"""The refusals of strategies and optimizers that apply to every training loop of a user."""

from collections.abc import Iterator
from typing import NoReturn

import torch
from torch.optim import Optimizer

from fedlocal.objective.gradients import Gradients
from fedlocal.slots import Guarantee, Timing
from fedlocal.slots.correction.after_step import has_post_step_correction
from fedlocal.slots.mixing.batch_weights import is_weighted_by_batch_size
from fedlocal.slots.strategy import Strategy

SECOND_GRADIENT = (
    "this method needs the gradient at a second point in every step, which your training loop does"
    " not compute"
)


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
