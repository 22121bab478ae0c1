"""Refuse a resume that could repeat a private round with the same noise but another result."""

from typing import TYPE_CHECKING

from fedlocal.rounds.population import InProcessPopulation
from fedlocal.vectors.rng import SecretKey

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation


def runs_on_flower_nodes(sim: Simulation) -> bool:
    """Return whether the clients run on remote Flower nodes instead of being simulated.

    A round that is repeated after a resume may then get different replies.
    """
    return not isinstance(sim.population, InProcessPopulation)


def find_restart_cause(
    sim: Simulation, old_version: str, new_version: str, has_checkpoint: bool
) -> str:
    """Return why a resumed private run may not repeat its interrupted round exactly; else "".

    Such a run must be restarted with new noise (`restarts.py`).

    Args:
        sim: The run.
        old_version: Version of fedlocal that began the run.
        new_version: Version that resumes the run.
        has_checkpoint: Whether the interrupted attempt has left a checkpoint, and so its key.
    """
    if old_version != new_version:
        return (
            f"fedlocal {new_version} may compute it differently from {old_version}, which started"
            " the run"
        )
    if runs_on_flower_nodes(sim):
        return "other nodes may answer"
    is_key_lost = isinstance(sim.privacy_key, SecretKey) and not has_checkpoint
    return "no checkpoint has kept its key" if is_key_lost else ""


def describe_refused_restart(cause: str) -> str:
    """Return why a custom mechanism cannot resume, given the result of `find_restart_cause`."""
    return (
        f"a run with privacy repeats the round that was interrupted, and {cause}; the account of a"
        " custom mechanism cannot count that round twice; run again in another folder"
    )
