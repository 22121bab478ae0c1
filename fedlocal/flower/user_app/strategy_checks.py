"""Check that a strategy suits a user's training loop, and that the optimizer suits the strategy."""

from dataclasses import replace
from hashlib import sha256

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

from fedlocal.slots import Guarantee
from fedlocal.slots.component import find_custom_components
from fedlocal.slots.compress import Identity
from fedlocal.slots.compress.shifted import Shifted
from fedlocal.slots.correction.chain import is_example_weighted, needs_example_shares
from fedlocal.slots.inner.base import SGD
from fedlocal.slots.mixing.base import Mixing
from fedlocal.slots.mixing.on_graph import has_per_client_control
from fedlocal.slots.period import ConstantPeriod, Epochs, SwitchPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.user_loop.requirements import (
    SECOND_GRADIENT,
    check_runs_in_user_loop,
    describe_nonlinear_steps,
)
from fedlocal.vectors.trees import is_absent, is_present, leaves

# Stands for the optimizer of the user's loop before its first step.
PLACEHOLDER_OPTIMIZER = SGD(1.0, "reset")
_CLIENT_APP = "fedlocal's ClientApp (fedlocal.flower.client_app)"
_SERVER_APP = "fedlocal's ServerApp (fedlocal.flower.server_app)"


def fill_weights_for_user_app(strategy: Strategy) -> Strategy:
    """Return a strategy with its default weights; equal ones if it needs all clients' sizes."""
    if not isinstance(strategy, Strategy):
        # `check_supports_user_loop` refuses it.
        return strategy
    filled = strategy.fill_weights()
    needs_all_sizes = needs_example_shares(filled.correction, filled.mixing)
    return strategy.fill_weights("uniform") if needs_all_sizes else filled


def check_supports_user_loop(strategy: Strategy) -> None:
    """Raise ValueError if a strategy does not support a user's training loop."""
    check_runs_in_user_loop(strategy, on_client=_CLIENT_APP, on_server=_SERVER_APP)
    correction = strategy.correction
    if isinstance(strategy.uplink, Shifted) or isinstance(strategy.downlink, Shifted):
        raise ValueError(
            "shifted compression needs the same learning rates on the server and the clients, and"
            " your loop sets its own learning rate; use fedlocal's ClientApp"
            " (fedlocal.flower.client_app)"
        )
    if needs_example_shares(correction, strategy.mixing):
        component = correction if is_example_weighted(correction) else strategy.mixing
        raise ValueError(
            f"{component} needs the numbers of examples of all clients, which the server of your"
            " app does not know; use weights='uniform', or fedlocal's ServerApp"
            " (fedlocal.flower.server_app)"
        )
    if next(leaves(strategy.sampling.init(1)), None) is not None:
        raise ValueError(
            f"{strategy.sampling} learns from earlier steps or rounds, and your own app does not"
            " report them; use fedlocal's ServerApp and ClientApp (fedlocal.flower.server_app,"
            " .client_app)"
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


def check_optimizer_suits_strategy(
    strategy: Strategy, optimizer: Optimizer, is_first_step: bool
) -> None:
    """Raise ValueError if the user's optimizer breaks an assumption of the strategy.

    For example, a drift correction may need plain SGD with one learning rate, and no momentum left
    from an earlier round. The check runs before each step.

    `is_first_step` says that the optimizer has taken no step in this round.
    """
    groups = optimizer.param_groups
    if is_first_step and groups[0].get("momentum") and optimizer.state:
        needed = (Guarantee.FRESH_BUFFERS, Guarantee.EQUAL_BUFFERS, Guarantee.LINEAR_STEPS)
        reason = (
            f"the momentum of this {type(optimizer).__name__} is left over from an earlier round"
        )
    else:
        needed = (Guarantee.LINEAR_STEPS,)
        reason = describe_nonlinear_steps(optimizer)
    if not reason:
        return
    for _, part in strategy.components():
        for guarantee in part.requires.intersection(needed):
            raise ValueError(
                f"{part} needs: {guarantee.value}; {reason}. Create a torch.optim.SGD with one"
                " learning rate in every round, or use a method without drift correction, such as"
                " fedprox"
            )


def reject_extra_gradient(point: Tensor) -> Tensor:
    """Raise ValueError when a strategy asks for the gradient at other parameters, `point`.

    A user's training loop computes gradients only at the model's current parameters.
    """
    raise ValueError(f"{SECOND_GRADIENT}; use {_CLIENT_APP}")
