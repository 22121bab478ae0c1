"""Warn at a resume if importance sampling before version 0.8 may have skipped clients."""

import numpy as np

from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.sampling import Importance
from fedlocal.utils.formats import parse_major_minor

_CORRECTED_IN = (0, 8)


def list_sampling_bug_warnings(
    sim: Simulation, checkpoint_version: str | None, state: RunState
) -> list[str]:
    """Return a warning if the correction of importance sampling may change a run's cohorts.

    Earlier versions never selected clients whose last update was zero, if the other clients were
    too few to fill a cohort.

    Args:
        sim: The run.
        checkpoint_version: Version that wrote the checkpoint, or None for a new run.
        state: The checkpoint's state, which has the norm of each client's last update.
    """
    is_earlier = (
        checkpoint_version is not None and parse_major_minor(checkpoint_version) < _CORRECTED_IN
    )
    if not (is_earlier and isinstance(sim.strategy.sampling, Importance)):
        return []
    if not np.any(state.sampling == 0):
        return []
    return [
        f"may select other clients from round {state.round_index + 1} on: before 0.8,"
        " sampling=importance could exclude clients whose last update was zero"
    ]
