"""The payload bytes that the processes of a run really exchanged, as opposed to the ledger's."""

from fedlocal.rounds.run_state import RunState

# Keys in a run's summary.
EXCHANGED_BYTES = "exchanged_bytes"
EXCHANGED_FROM_ROUND = "exchanged_from_round"
# Key in `RunState.extensions` of the number of bytes, and of the first round that they include.
_BYTE_COUNT_KEY = "exchanged bytes"


def add_exchanged_bytes(state: RunState, nbytes: int) -> RunState:
    """Return the state with `nbytes` added to the measured traffic between the run's processes.

    The total is part of the state so that checkpoints store it.
    """
    extensions = dict(state.extensions)
    total, first_round = extensions.get(_BYTE_COUNT_KEY, (0, state.round_index))
    extensions[_BYTE_COUNT_KEY] = (total + nbytes, first_round)
    return state._replace(extensions=extensions)


def get_exchanged_bytes(state: RunState) -> int:
    """Return the measured total of the bytes sent between processes; 0 if there is none."""
    return summarize_exchanged_bytes(state).get(EXCHANGED_BYTES, 0)


def has_exchanged_bytes(state: RunState) -> bool:
    """Return whether the state holds a measured total of the bytes sent between processes."""
    return _BYTE_COUNT_KEY in state.extensions


def summarize_exchanged_bytes(state: RunState) -> dict[str, int]:
    """Return the run summary's entries for the bytes that its processes really sent each other.

    The result is {} if nothing was measured, as for a run in one process.
    """
    if not has_exchanged_bytes(state):
        return {}
    return build_exchanged_bytes_summary(*state.extensions[_BYTE_COUNT_KEY])


def build_exchanged_bytes_summary(total_bytes: int, first_round: int) -> dict[str, int]:
    """Return the run summary's entries for `total_bytes` of measured traffic between processes.

    "exchanged_bytes" holds the total. If the measurement began after round 1, as it may in a
    resumed run, "exchanged_from_round" holds `first_round`.
    """
    entries = {EXCHANGED_BYTES: total_bytes}
    if first_round > 1:
        # The run began without a measurement, as in one process.
        entries[EXCHANGED_FROM_ROUND] = first_round
    return entries
