"""Optimizer state that every round resets to zero, which training therefore need not store.

A simulation stores it for its result, unless it is large. Large simulations, Flower nodes and
the checkpoints of version 0.5 have () in its place. A state keeps its form from round to round.
"""

import torch
from torch import Tensor

from fedlocal.rounds.run_state import ClientState
from fedlocal.slots import InnerOptimiser, Strategy
from fedlocal.slots.inner.base import Buffered
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import expand, is_absent, leaves, take, tree_map


def is_optimizer_state_reset(strategy: Strategy) -> bool:
    """Return whether every round resets the optimizer state, so that it need not be stored."""
    inner = strategy.inner
    if not isinstance(inner, Buffered) or inner.buffers != "reset" or strategy.sends_gradients:
        return False
    return type(inner).begin is Buffered.begin and type(inner).output is InnerOptimiser.output


def drop_optimizer_state(state: ClientState) -> ClientState:
    """Drop the optimizer state of a client's shared and personal parameters."""
    return state._replace(inner=(), personal=state.personal._replace(inner=()))


def lacks_optimizer_state(state: ClientState) -> bool:
    """Return whether a client state has no optimizer state; see `drop_optimizer_state`."""
    return is_absent(state.inner) and is_absent(state.personal.inner)


def add_optimizer_state(state: ClientState, inner: InnerOptimiser, x: Tensor) -> ClientState:
    """Add initial optimizer state to one client's state; x [P] gives shape and dtype."""
    personal = state.personal
    if not is_absent(personal.params):
        personal = personal._replace(inner=inner.init(personal.params))
    return state._replace(inner=inner.init(x), personal=personal)


def add_optimizer_state_if_small(
    state: ClientState, strategy: Strategy, x: Tensor, count: int
) -> ClientState:
    """Add optimizer state to a client's initial state, unless `count` copies are large."""
    size = len(x) + sum(tensor.numel() for tensor in leaves(state.personal.params))
    is_wanted = is_optimizer_state_reset(strategy) and not is_too_large_to_stack(count, size)
    return add_optimizer_state(state, strategy.inner, x) if is_wanted else state


def fill_optimizer_states(
    states: ClientState, strategy: Strategy, x: Tensor, count: int
) -> ClientState:
    """Fill missing optimizer state in client states [count, ...] with views of zeros."""
    if not (is_optimizer_state_reset(strategy) and lacks_optimizer_state(states)):
        return states
    sample = add_optimizer_state(take(states, 0), strategy.inner, x)
    shared, personal = expand(
        tree_map(torch.zeros_like, (sample.inner, sample.personal.inner)), count
    )
    return states._replace(inner=shared, personal=states.personal._replace(inner=personal))
