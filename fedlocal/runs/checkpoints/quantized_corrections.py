"""Warn at a resume if a version before 0.8 may have lost the scales of 8-bit layers."""

from fedlocal.objective.network.quantized import find_8_bit_states
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.formats import parse_release

_CORRECTED_IN = (0, 8)


def describe_8_bit_correction(sim: Simulation, version: str | None, done: int) -> list[str]:
    """Return the warnings about lost 8-bit scales after `done` rounds under `version`."""
    is_earlier = version is not None and parse_release(version) < _CORRECTED_IN
    if not (is_earlier and done and find_8_bit_states(sim.objective.model)):
        return []
    wrong = "scores" if sim.objective.task else "scores and trained weights"
    return [
        f"may have wrong {wrong} up to round {done}, and a wrong best round: before 0.8, copies of"
        f" 8-bit layers lost their scales. This is corrected from round {done + 1} on; run again in"
        " a new folder to correct all rounds"
    ]
