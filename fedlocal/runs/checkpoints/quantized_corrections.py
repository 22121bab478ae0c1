"""Warn at a resume if a version before 0.8 may have lost the scales of 8-bit layers."""

from fedlocal.objective.network.quantized import find_8_bit_states
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.formats import parse_major_minor

_CORRECTED_IN = (0, 8)


def list_8_bit_bug_warnings(
    sim: Simulation, checkpoint_version: str | None, completed_rounds: int
) -> list[str]:
    """Return a warning if a resumed run may be affected by a fixed bug in 8-bit layers, or [].

    Before version 0.8, copies of 8-bit quantized layers lost their quantization scales.

    Args:
        sim: The run that is resumed.
        checkpoint_version: The fedlocal version that wrote the checkpoint, if there is one.
        completed_rounds: Number of rounds in the checkpoint.
    """
    is_earlier = (
        checkpoint_version is not None and parse_major_minor(checkpoint_version) < _CORRECTED_IN
    )
    if not (is_earlier and completed_rounds and find_8_bit_states(sim.objective.model)):
        return []
    wrong = "scores" if sim.objective.task else "scores and trained weights"
    return [
        f"may have wrong {wrong} up to round {completed_rounds}, and a wrong best round: before"
        " 0.8, copies of 8-bit layers lost their scales. This is corrected from round"
        f" {completed_rounds + 1} on; run again in a new folder to correct all rounds"
    ]
