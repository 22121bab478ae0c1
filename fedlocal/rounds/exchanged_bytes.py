"""The payload bytes that the processes of a run really exchanged, as opposed to the ledger's."""

from fedlocal.rounds.run_state import RunState

# Key in `RunState.extensions` of the number of bytes, and of the first round that they include.
_KEY = "exchanged bytes"


def add_exchanged_bytes(state: RunState, nbytes: int) -> RunState:
    """Return the state after a round with further bytes, which its checkpoint then stores."""
    extensions = dict(state.extensions)
    total, first_round = extensions.get(_KEY, (0, state.round_index))
    extensions[_KEY] = (total + nbytes, first_round)
    return state._replace(extensions=extensions)


def has_exchanged_bytes(state: RunState) -> bool:
    """Return whether the bytes of any round were counted."""
    return _KEY in state.extensions


def summarize_exchanged_bytes(state: RunState) -> dict[str, int]:
    """Return the entries of a run's summary; none for a run in one process."""
    if not has_exchanged_bytes(state):
        return {}
    total, first_round = state.extensions[_KEY]
    entries = {"exchanged_bytes": total}
    if first_round > 1:
        # The run began in one process, or with a version that did not count.
        entries["exchanged_from_round"] = first_round
    return entries
