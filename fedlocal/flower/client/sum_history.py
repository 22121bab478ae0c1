"""Record a site's masked sums, and refuse a sum whose difference from an earlier one leaks data."""

import json
from collections.abc import Collection
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.flower.client.private_site import has_secret_dp_noise
from fedlocal.flower.node import Node
from fedlocal.flower.node_store import NO_ROUND
from fedlocal.flower.records import TrainRequest
from fedlocal.flower.refusals import Declined
from fedlocal.flower.roster import Roster
from fedlocal.flower.secure.lost_sites import has_full_batch_client
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically

# Folder in the node's folder, with a file for each run and for each roster's weights.
MASKED_SUMS = "masked-sums"


def check_and_record_masked_round(
    node_folder: str,
    node: Node,
    request: TrainRequest,
    roster: Roster,
    original_sites: Collection[str],
    last_round: int,
) -> int:
    """Record on disk that the site contributes to a round's secure aggregation sum.

    Two sums of the same round over different sets of sites would reveal an update by subtraction.
    This history lets the site refuse the second sum.

    Args:
        node_folder: The node's folder.
        node: The node.
        request: The request of the round.
        roster: The sites of the sum.
        original_sites: The sites with which the run began.
        last_round: The last round that the node has trained; used only if the run has no history
            file yet.

    Returns:
        The last round in which the sum covered a different set of sites; `NO_ROUND` for none.

    Raises:
        Declined: The site has already contributed to this round with a different set of sites, or
            to an identical first round of another run with a site that is now absent.
    """
    path = Path(node_folder, MASKED_SUMS, f"run-{request.run}.json")
    index = request.delivery.plan.round_index
    if path.exists():
        record = _load_aggregation_history(path)
    else:
        record = {
            "start": _digest_seed_or_initial_weights(node),
            "first": [*original_sites],
            "sites": [*original_sites],
        }
        record |= {"last": last_round, "last_with_others": NO_ROUND}
        if index == 0 and not has_secret_dp_noise(node):
            _check_first_round_not_replayed(path.parent, record["start"], roster)
    if record["sites"] != [*roster.keys]:
        record |= {"sites": [*roster.keys], "last_with_others": record["last"]}
    if index <= record["last_with_others"]:
        raise Declined(f"it has already answered round {index + 1} in a sum over other sites")
    _save_aggregation_history(path, record | {"last": max(index, record["last"])})
    return record["last_with_others"]


def enforce_fixed_aggregation_weights(
    node_folder: str, roster: Roster, weights: FloatArray
) -> None:
    """Raise Declined if a secure sum's aggregation weights differ from those used before.

    The first `weights` seen for a set of sites (`roster`) are saved in `node_folder`, and later
    sums must match them. Differently weighted sums could be solved for individual updates.
    """
    path = Path(node_folder, MASKED_SUMS, f"weights-{roster.fingerprint}.json")
    if not path.exists():
        _save_aggregation_history(path, {"weights": weights.tolist()})
    first_weights = np.array(_load_aggregation_history(path)["weights"])
    # The tolerance is for weights in float32.
    if first_weights.shape != weights.shape or not np.allclose(
        first_weights, weights, rtol=1e-6, atol=0
    ):
        raise Declined(
            "its rule allow.fixed_weights refuses a second weighting of these sites, whose first"
            f" was {first_weights[0].round(3).tolist()};"
            " give strategy.weights as in the earlier run"
        )


def _check_first_round_not_replayed(folder: Path, start_digest: str, roster: Roster) -> None:
    """Raise Declined if a run would repeat an earlier run's first round without one of its sites.

    The difference between the two secure sums would reveal the absent site's update.

    Args:
        folder: The folder with the site's records of earlier runs.
        start_digest: Hash of the new run's seed, or with full batches of its initial weights.
        roster: The sites of the new run.
    """
    for earlier in map(_load_aggregation_history, folder.glob("run-*.json")):
        if earlier["start"] == start_digest and (lost := {*earlier["first"]} - {*roster.keys}):
            raise Declined(
                f"it has answered the same first round together with site {min(lost)}, whose"
                " update the two sums would reveal; a new run needs another seed, or with full"
                " batches other initial weights"
            )


def _digest_seed_or_initial_weights(node: Node) -> str:
    """Return a hash by which a site recognizes runs that would repeat the same first round.

    It hashes the run's seed, which determines the mini-batches. If a client trains on full batches,
    it hashes the initial weights instead.
    """
    if has_full_batch_client(node.sim, node.clients):
        return params_sha256(node.sim.start.float())
    return sha256(str(node.sim.seed).encode()).hexdigest()


def _load_aggregation_history(path: Path) -> dict[str, Any]:
    """Read a JSON file of the site's secure aggregation history."""
    with wrap_parse_errors(path, "a record of masked sums"):
        return read_stored("masked_sums", path)


def _save_aggregation_history(path: Path, content: dict[str, Any]) -> None:
    """Atomically write a JSON file of the site's secure aggregation history, for its owner only."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(path, json.dumps(content | {"format": FORMAT}) + "\n", OWNER_ONLY_MODE)
