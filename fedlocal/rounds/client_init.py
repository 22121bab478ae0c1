"""The state of a client before its first round."""

from torch import Tensor

from fedlocal.objective.gradients import NO_PARTS, LocalParts
from fedlocal.rounds.run_state import ClientState, CompanionState, PersonalState
from fedlocal.slots import Companion, Strategy
from fedlocal.vectors.trees import Tree, is_absent


def init_client(
    strategy: Strategy,
    x: Tensor,
    parts: LocalParts = NO_PARTS,
    keeps_buffers: bool = False,
    keeps_previous_model: bool = False,
) -> ClientState:
    """Return the initial state of a client.

    Args:
        strategy: Strategy whose components (optimizer, compressor, ...) define the state.
        x: Initial shared parameters, [P].
        parts: Initial personal parameters and buffers.
        keeps_buffers: Whether the model's buffers stay on the client instead of being averaged.
        keeps_previous_model: Whether the loss reads the client's previous model.
    """
    return ClientState(
        inner=() if strategy.sends_gradients else strategy.inner.init(x),
        correction=strategy.correction.init(x),
        uplink=strategy.uplink.init(x),
        mixing=strategy.mixing.memory(x),
        personal=_init_personal_state(strategy, parts, keeps_buffers),
        companion=_init_personalized_state(strategy.companion, x, parts),
        previous=x if keeps_previous_model else (),
    )


def _init_personalized_state(companion: Companion | None, x: Tensor, parts: LocalParts) -> Tree:
    """Return the initial state of the personalized model that a client keeps for itself.

    Args:
        companion: The strategy's personalization component; with None the state is ().
        x: Initial shared parameters, [P].
        parts: Holds the initial buffers, which a personalized model keeps if it takes local steps.
    """
    if companion is None:
        return ()
    takes_steps = type(companion).step is not Companion.step
    return CompanionState(companion.init(x), parts.buffers if takes_steps else ())


def _init_personal_state(
    strategy: Strategy, parts: LocalParts, keeps_buffers: bool
) -> PersonalState:
    """Return a client's initial personal (never uploaded) parameters and their optimizer state.

    With `keeps_buffers`, the state also holds the model's buffers, such as BatchNorm statistics.
    """
    optimizer_state = () if is_absent(parts.personal) else strategy.inner.init(parts.personal)
    return PersonalState(parts.personal, optimizer_state, parts.buffers if keeps_buffers else ())
