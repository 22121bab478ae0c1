"""Refuse a resume that could repeat a private round with the same noise but another result."""

from typing import TYPE_CHECKING

from fedlocal.rounds.population import InProcessPopulation

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation


def require_strict_resume(strict: bool) -> None:
    """Raise ValueError if `checkpoint.strict` is false, which a private run does not allow.

    A non-strict resume may repeat a round with changed code but the same privacy noise. The
    difference of the two results would then reveal client data without noise.
    """
    if not strict:
        raise ValueError(
            "checkpoint.strict=false may repeat a round with other code and the same noise, and"
            " the difference of both results would reveal the clients' data without noise; leave"
            " it true, and undo the edits; a committed change of fedlocal's own files restarts the"
            " run with new noise"
        )


def runs_on_flower_nodes(sim: "Simulation") -> bool:
    """Return whether the clients run on remote Flower nodes instead of being simulated.

    A round that is repeated after a resume may then get different replies.
    """
    return not isinstance(sim.population, InProcessPopulation)


def find_dp_resume_obstacle(
    sim: "Simulation", old_version: str, new_version: str, can_redraw_noise: bool = False
) -> str:
    """Return why a private run cannot resume from a checkpoint; "" if it can.

    The round after the checkpoint may be repeated. It must give the same result, or be restarted
    with new noise (`restarts.py`).

    Args:
        sim: The run.
        old_version: Version of fedlocal that began the run.
        new_version: Version that resumes the run.
        can_redraw_noise: Whether the privacy mechanism can be restarted.
    """
    if sim.account is None or can_redraw_noise:
        return ""
    if old_version != new_version:
        why = (
            f"fedlocal {new_version} may compute it differently from {old_version}, which started"
            " the run"
        )
    elif runs_on_flower_nodes(sim):
        why = "other nodes may answer"
    else:
        return ""
    return (
        f"a run with privacy repeats the round that was interrupted, and {why}; the noise of a"
        " custom mechanism cannot be redrawn, so the difference of both results would reveal the"
        " clients' data without noise; run again in another folder, with another seed"
    )
