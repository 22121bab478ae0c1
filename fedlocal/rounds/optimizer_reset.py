"""Optimizer state that every round resets to zero, which training therefore need not store.

A simulation stores it for its result, unless it is large. Large simulations and Flower nodes
have () in its place. A state keeps its form from round to round.
"""

import torch
from torch import Tensor

from fedlocal.rounds.run_state import ClientState
from fedlocal.slots import InnerOptimiser, Strategy
from fedlocal.slots.inner.base import Buffered
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import expand, is_absent, leaves, take, tree_map


def resets_optimizer_each_round(strategy: Strategy) -> bool:
    """Return whether every round resets the optimizer state, so that it need not be stored."""
    inner = strategy.inner
    if not isinstance(inner, Buffered) or inner.buffers != "reset" or strategy.sends_gradients:
        return False
    return type(inner).begin is Buffered.begin and type(inner).output is InnerOptimiser.output


def drop_optimizer_state(state: ClientState) -> ClientState:
    """Drop the optimizer state of a client's shared and personal parameters."""
    return state._replace(inner=(), personal=state.personal._replace(inner=()))


def lacks_optimizer_state(state: ClientState) -> bool:
    """Return whether a client stores no optimizer state for its shared or personal parameters.

    The state may be omitted to save memory if every round resets the optimizer anyway.
    """
    return is_absent(state.inner) and is_absent(state.personal.inner)


def add_optimizer_state(state: ClientState, optimizer: InnerOptimiser, x: Tensor) -> ClientState:
    """Return a client's state with a newly initialized state of the optimizer `optimizer`.

    It is added for the shared parameters, whose shape and dtype `x` [P] gives, and for any personal
    parameters.
    """
    personal = state.personal
    if not is_absent(personal.params):
        personal = personal._replace(inner=optimizer.init(personal.params))
    return state._replace(inner=optimizer.init(x), personal=personal)


def add_optimizer_state_if_small(
    state: ClientState, strategy: Strategy, x: Tensor, num_clients: int
) -> ClientState:
    """Add optimizer state to a client's initial state, if storing it for all clients is cheap.

    This concerns strategies that reset the optimizer in every round: they store its state only to
    show it in the run's result. With other strategies `state` is returned unchanged.

    Args:
        state: The initial state of one client.
        strategy: The run's strategy.
        x: The initial shared parameters, [P].
        num_clients: Number of clients that would each store a copy.
    """
    size = len(x) + sum(tensor.numel() for tensor in leaves(state.personal.params))
    is_wanted = resets_optimizer_each_round(strategy) and not is_too_large_to_stack(
        num_clients, size
    )
    return add_optimizer_state(state, strategy.inner, x) if is_wanted else state


def zero_fill_optimizer_states(
    states: ClientState, strategy: Strategy, x: Tensor, num_clients: int
) -> ClientState:
    """Return the stacked states of `num_clients` clients, with zeros for omitted optimizer state.

    A run may omit the state of an optimizer that every round resets. The zeros are views of a
    single row, and the shared parameters `x` [P] give their shape and dtype.
    """
    if not (resets_optimizer_each_round(strategy) and lacks_optimizer_state(states)):
        return states
    sample = add_optimizer_state(take(states, 0), strategy.inner, x)
    shared, personal = expand(
        tree_map(torch.zeros_like, (sample.inner, sample.personal.inner)), num_clients
    )
    return states._replace(inner=shared, personal=states.personal._replace(inner=personal))
