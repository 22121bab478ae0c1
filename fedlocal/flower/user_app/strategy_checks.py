"""Check that a strategy suits a user's training loop, and that the optimizer suits the strategy."""

from dataclasses import replace
from hashlib import sha256

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

from fedlocal.objective.gradients import Batch, Gradients, LocalParts, StepGradient
from fedlocal.slots import Guarantee, Timing
from fedlocal.slots.compress import Identity
from fedlocal.slots.compress.shifted import Shifted
from fedlocal.slots.correction.after_step import has_post_step_correction
from fedlocal.slots.correction.example_weights import is_example_weighted
from fedlocal.slots.custom import find_custom_components
from fedlocal.slots.hooks import Hooks
from fedlocal.slots.inner.base import SGD
from fedlocal.slots.mixing.base import Mixing
from fedlocal.slots.mixing.batch_weights import is_weighted_by_batch_size
from fedlocal.slots.mixing.per_client_controls import has_per_client_control
from fedlocal.slots.period import ConstantPeriod, Epochs, SwitchPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import is_absent, is_present, leaves

# Stands for the optimizer of the user's loop before its first step.
PLACEHOLDER_OPTIMIZER = SGD(1.0, "reset")


def check_supports_user_loop(strategy: Strategy) -> None:
    """Raise ValueError if a strategy does not support a user's training loop."""
    if not isinstance(strategy, Strategy):
        raise ValueError(
            f"the method must be what a function of `strategies` returns, got {strategy!r}; write"
            " strategies.vrl_sgd() after import strategies"
        )
    correction = strategy.correction
    hooks = Hooks(strategy)
    if strategy.companion is not None:
        raise ValueError(
            f"{strategy.companion} trains or evaluates a personalized model on each client, which"
            " your training loop does not support; use fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )
    if hooks.reads_losses or hooks.clients_choose:
        raise ValueError(
            f"{strategy.mixing} needs the loss over all examples of a client; use fedlocal's"
            " ClientApp (fedlocal.flower.client_app)"
        )
    if is_weighted_by_batch_size(strategy.mixing):
        raise ValueError(
            "weights=batch_size needs the batch sizes, which your loop does not report; use"
            " weights=examples, or fedlocal's ClientApp (fedlocal.flower.client_app)"
        )
    if hooks.delay:
        raise ValueError(
            f"with delay={hooks.delay} clients send before their last step, and fedlocal cannot"
            " tell which step of your loop is the last; use delay=0, or fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )
    if isinstance(strategy.uplink, Shifted) or isinstance(strategy.downlink, Shifted):
        raise ValueError(
            "shifted compression needs the same learning rates on the server and the clients, and"
            " your loop sets its own learning rate; use fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )
    if strategy.sends_gradients:
        raise ValueError(
            f"with {strategy.mixing} clients send gradients, and your loop takes steps; use"
            " fedlocal's ClientApp (fedlocal.flower.client_app)"
        )
    if hooks.exchanges is not None:
        raise ValueError(
            f"with {strategy.mixing} clients exchange features in place of their models, which your"
            " loop does not collect; use fedlocal's ClientApp (fedlocal.flower.client_app)"
        )
    if hooks.learns_from is not None:
        raise ValueError(
            f"with {strategy.mixing} the server trains on server-side examples, which your app does"
            " not provide; use fedlocal's ServerApp (fedlocal.flower.server_app)"
        )
    if correction.reads_all_data or correction.needs_gradient_exchange:
        raise ValueError(
            f"{correction} needs gradients over all examples of a client; use fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )
    if has_post_step_correction(correction):
        raise ValueError(
            f"{correction} moves the model after each step, and in your loop fedlocal corrects only"
            " gradients; use form='paper', or fedlocal's ClientApp (fedlocal.flower.client_app)"
        )
    if is_example_weighted(correction):
        raise ValueError(
            f"{correction} needs the numbers of examples of all clients, which the server of your"
            " app does not know; use weights='uniform', or fedlocal's ServerApp"
            " (fedlocal.flower.server_app)"
        )
    has_sampling_state = next(leaves(hooks.init_sampling(1)), None) is not None
    for part, has_state in (
        (correction, hooks.updates_state),
        (strategy.sampling, has_sampling_state),
    ):
        if has_state:
            raise ValueError(
                f"{part} learns from earlier steps or rounds, and your own app does not report"
                " them; use fedlocal's ServerApp and ClientApp (fedlocal.flower.server_app,"
                " .client_app)"
            )
    if strategy.timing is Timing.ASYNCHRONOUS or strategy.mixing.polls:
        raise ValueError(
            f"{strategy.mixing} does not have the synchronous rounds that a Flower strategy runs;"
            " use the `fedlocal` command"
        )
    if not find_custom_components(correction) and not find_custom_components(strategy.mixing):
        # Built-in components take a vector of any length, so they are refused before any round.
        check_client_state_supported(strategy, torch.zeros(1))
    period = strategy.period
    fixed = isinstance(period, SwitchPeriod) and period.at == 0
    if strategy.rounds is not None or not (fixed or isinstance(period, ConstantPeriod | Epochs)):
        raise ValueError(
            f"{period} decides the number of local steps, but here your training loop sets that"
            " number; use a method with a constant period, such as local_sgd"
        )


def check_client_state_supported(strategy: Strategy, flat_parameters: Tensor) -> None:
    """Raise ValueError if a strategy needs per-client state that a user's Flower app lacks.

    Such an app cannot send each client a different control variate, or average models that only the
    clients hold. `flat_parameters` is a parameter vector [P] from which sample states are built for
    the check.
    """
    correction = strategy.correction
    if has_per_client_control(correction.control(flat_parameters)):
        raise ValueError(
            f"{correction} sends each client its own control variate, and your app sends the same"
            " one to all clients; use fedlocal's ServerApp and ClientApp"
            " (fedlocal.flower.server_app, .client_app)"
        )
    overrides_consensus = type(strategy.mixing).consensus is not Mixing.consensus
    if is_present(strategy.mixing.memory(flat_parameters)) and not overrides_consensus:
        raise ValueError(
            f"with {strategy.mixing} the result is the mean of models that clients keep, and the"
            " server of your app does not have them; use fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )


def digest_strategy(strategy: Strategy) -> str:
    """Return a hash by which the server and clients verify that they use the same strategy.

    It omits the number of local steps and the local optimizer, which the user's loop determines.
    """
    agreed = replace(strategy, inner=PLACEHOLDER_OPTIMIZER, period=ConstantPeriod(1))
    return sha256(repr(agreed).encode()).hexdigest()


def can_send_state_dict(strategy: Strategy, flat_parameters: Tensor) -> bool:
    """Return whether clients can upload a plain `state_dict` instead of an encoded update.

    Flower's client middleware (mods) expects that form. It works if uploads are not compressed and
    the aggregation keeps no state on the clients, so that the server can compute each update
    itself. `flat_parameters` is a parameter vector [P] from which a sample of that state is built.
    """
    return type(strategy.uplink) is Identity and is_absent(strategy.mixing.memory(flat_parameters))


def needs_guarantee(strategy: Strategy, guarantee: Guarantee) -> bool:
    """Return whether any component of the strategy lists `guarantee` among its requirements.

    A guarantee is an assumption about training, such as that all clients take equally many steps.
    """
    return any(guarantee in part.requires for _, part in strategy.components())


def check_optimizer_suits_strategy(
    strategy: Strategy, optimizer: Optimizer, is_first_step: bool
) -> None:
    """Raise ValueError if the user's optimizer breaks an assumption of the strategy.

    For example, a drift correction may need plain SGD with one learning rate, and no momentum left
    from an earlier round. The check runs before each step.

    Args:
        strategy: The strategy.
        optimizer: Optimizer of the user's loop, with its present settings.
        is_first_step: Whether the optimizer has taken no step in this round.
    """
    reason = ""
    groups = optimizer.param_groups
    if is_first_step and groups[0].get("momentum") and optimizer.state:
        needed = (Guarantee.FRESH_BUFFERS, Guarantee.EQUAL_BUFFERS, Guarantee.LINEAR_STEPS)
        reason = (
            f"the momentum of this {type(optimizer).__name__} is left over from an earlier round"
        )
    else:
        needed = (Guarantee.LINEAR_STEPS,)
        keys = ("momentum", "dampening", "nesterov", "maximize")
        settings = {(float(g["lr"]), *(g.get(key) for key in keys)) for g in groups}
        if type(optimizer) is not torch.optim.SGD:
            reason = f"{type(optimizer).__name__} does not take plain SGD steps"
        elif len(settings) > 1:
            reason = "this SGD has several learning rates"
        elif groups[0]["maximize"]:
            reason = "this SGD has maximize=True"
    if not reason:
        return
    for _, part in strategy.components():
        for guarantee in part.requires.intersection(needed):
            raise ValueError(
                f"{part} needs: {guarantee.value}; {reason}. Create a torch.optim.SGD with one"
                " learning rate in every round, or use a method without drift correction, such as"
                " fedprox"
            )


def _reject_gradient_call(x: Tensor, parts: LocalParts, batch: Batch) -> StepGradient:
    """Raise NotImplementedError; a placeholder for the strategy's gradient function.

    It should never be called, because the user's training loop computes all gradients.
    """
    raise NotImplementedError("gradients are computed by the user's loop")


NO_GRADIENTS = Gradients(_reject_gradient_call, _reject_gradient_call)


def reject_extra_gradient(point: Tensor) -> Tensor:
    """Raise ValueError when a strategy asks for the gradient at other parameters, `point`.

    A user's training loop computes gradients only at the model's current parameters.
    """
    raise ValueError(
        "this method needs the gradient at a second point in every step, which your training loop"
        " does not compute; use fedlocal's ClientApp (fedlocal.flower.client_app)"
    )
