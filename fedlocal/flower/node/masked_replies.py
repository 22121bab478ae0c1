"""A node's replies in a run with secure aggregation."""

import json
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, RecordDict
from torch import Tensor

from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.method_node import MethodNode
from fedlocal.flower.node.node import Node, SiteTask, StaleError
from fedlocal.flower.node.private_site import has_secret_dp_noise
from fedlocal.flower.node.request import NodeRequest, OwnSite, read_original_and_lost_sites
from fedlocal.flower.protocol.handshake import read_run_token
from fedlocal.flower.protocol.records import NO_ROUND, TrainRequest, read_restart_seed
from fedlocal.flower.protocol.refusals import OUT_OF_RANGE, Declined, Refused, encode_refusal
from fedlocal.flower.protocol.roster import Roster
from fedlocal.flower.secure.maskable import has_sign_only_updates
from fedlocal.flower.secure.masks import Masker, load_masker
from fedlocal.flower.secure.messages import (
    FULL_BATCH_REASON,
    SecureSumKeysAndWeights,
    encode_masked_reply,
    explain_unsupported_batch_order,
    has_full_batch_client,
    list_remaining_clients,
    read_keys_and_client_weights,
)
from fedlocal.flower.secure.summands import (
    STRATEGY_WEIGHTS_ROW,
    MaskedSumLayout,
    build_gradient_sum_layout,
    build_upload_sum_layout,
    select_tensors_to_sum,
)
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.rounds.client.client import resets_optimizer_each_round
from fedlocal.rounds.run_state import Upload
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically
from fedlocal.vectors.trees import Tree

# Name of the record with the site's one-time private key, which stays in the SuperNode's memory.
MASK_SECRET_RECORD = "mask-secret"

# Folder in the node's folder, with a file for each run and for each roster's weights.
MASKED_SUMS = "masked-sums"


def load_secure_aggregation_masker(
    node: Node | MethodNode, request: NodeRequest, site: OwnSite
) -> Masker | None:
    """Load the site's secure aggregation keys; return None if the run does not mask updates.

    Raises:
        Refused: The run breaks the site's requirements for secure aggregation, or its participants
            differ from the list of sites that this site has approved (its pinned roster).
    """
    if not node.is_masked:
        if site.requires_masks:
            raise Refused(
                "its rule allow.secure_aggregation requires runtime.secure_aggregation=true"
            )
        return None
    if node.sim.batch_order != "round":
        raise Refused(explain_unsupported_batch_order(node.sim.batch_order))
    requests_scores = request.content.config_records["pact"].get("scores")
    if (requests_scores or node.sim.client_test is not None) and not site.allows_scores:
        raise Refused(
            "the run would send its scores unmasked, which its rule allow.scores forbids; give"
            " evaluate.clients=false, or set scores = true under [allow] in its node.toml"
        )
    run = read_run_token(request.content)
    original_sites, lost = read_original_and_lost_sites(request.content)
    remaining = [name for partition, name in enumerate(original_sites) if partition not in lost]
    try:
        return load_masker(site.keys, request.partition, request.num_partitions, run, remaining)
    except (ValueError, OSError) as error:
        raise Refused(str(error)) from error


def rotate_one_time_key(masker: Masker, stored_records: RecordDict) -> bytes:
    """Generate the site's one-time key pair for the next sum of secure aggregation.

    The private key replaces the previous one in `stored_records`.

    Returns:
        The signed public key, which the server relays to the other sites.
    """
    secret, offer = masker.generate_key_offer()
    stored_records[MASK_SECRET_RECORD] = ConfigRecord({"secret": secret, "offer": offer})
    return offer


@dataclass(frozen=True)
class MaskedSumSession:
    """A validated secure aggregation request, with the keys that mask the site's reply.

    Attributes:
        masker: The site's key exchange and masking.
        terms: The signed one-time public keys of all sites, and all clients' aggregation weights.
        site_weights: The aggregation weights of this site's n clients, [2, n]. Row 0 is for the
            strategy's vectors, and row 1 for losses and buffers.
        pair_keys: The mask key shared with each other site, by partition id. The one-time private
            key from which these were derived is already deleted.
        node: The site's node.
        stored_records: The node's stored records, which receive the private key for the next sum.
    """

    masker: Masker
    terms: SecureSumKeysAndWeights
    site_weights: FloatArray
    pair_keys: dict[int, bytes]
    node: Node
    stored_records: RecordDict

    def mask_uploads(self, uploads: Upload | None) -> RecordDict:
        """Return the reply with the masked sum of the uploads of the site's clients."""
        assert uploads is not None
        sim = self.node.sim
        return self._build_masked_reply(
            build_upload_sum_layout(sim), select_tensors_to_sum(sim, uploads), uploads.targets
        )

    def mask_gradients(self, gradients: Tensor) -> RecordDict:
        """Return the reply with the masked sum of the clients' gradients [n, P]."""
        return self._build_masked_reply(build_gradient_sum_layout(self.node.sim), gradients)

    def _build_masked_reply(
        self, summands: MaskedSumLayout, rows: Tree, targets: Tree = ()
    ) -> RecordDict:
        """Return a reply with the masked weighted sum of `rows`, or a refusal on overflow."""
        try:
            parts = summands.encode(rows, self.site_weights, targets)
        except OverflowError as error:
            return encode_refusal(OUT_OF_RANGE, str(error))
        self.masker.mask(parts, self.pair_keys)
        return encode_masked_reply(
            parts, rotate_one_time_key(self.masker, self.stored_records), self.terms.to_bytes()
        )


def open_masked_sum_session(
    masker: Masker, node: Node, message: NodeRequest, request: TrainRequest
) -> MaskedSumSession:
    """Validate a secure aggregation request, and derive the site's pairwise mask keys.

    `request` is the decoded form of `message`. The site's one-time private key is deleted from the
    records in `message.kept`, so that no mask is used twice.

    Raises:
        Refused: The sum does not cover all sites that this site has approved, and their clients.
        StaleError: The request names a one-time key that is used up, or was lost in a restart.
    """
    plan = request.delivery.plan
    stored_records = message.kept
    if message.kind != "train" or not np.array_equal(plan.members, node.clients):
        raise Refused("it sends only masked sums of the updates or gradients of all its clients")
    _, lost = read_original_and_lost_sites(message.content)
    clients = list_remaining_clients(len(node.sim.clients), message.num_partitions, lost)
    terms = read_keys_and_client_weights(message.content, len(masker.roster.keys), len(clients))
    secret_record: Any = stored_records.config_records.get(MASK_SECRET_RECORD, {})
    if secret_record.get("offer") != terms.offers[masker.partition]:
        raise StaleError("its mask key is used up, or was lost in a restart")
    # Two messages under one mask would reveal their difference.
    del stored_records[MASK_SECRET_RECORD]
    # Masks cancel only between sites that have received the same settings, model and weights.
    settings = *request.run_spec, read_restart_seed(message.content), lost
    round_description = repr(
        (settings, plan.round_index, plan.first_step, plan.gradients_only)
    ).encode()
    context = b"".join([round_description, terms.to_bytes(), *request.delivery.payloads])
    pair_keys = masker.derive_pair_keys(secret_record["secret"], terms.offers, context)
    weights = terms.weights[:, clients.searchsorted(node.clients)]
    return MaskedSumSession(masker, terms, weights, pair_keys, node, stored_records)


def check_secure_aggregation_weights(
    session: MaskedSumSession, request: TrainRequest, limits: Limits
) -> None:
    """Raise Declined if the weights of a secure aggregation sum could expose a site's update.

    Unequal weights expose updates that consist only of signs, as after one Adam step. With
    `limits.fixed_weights`, the weights must also equal those of earlier sums over the same sites.
    """
    sim = session.node.sim
    delivery = request.delivery
    weights = session.terms.weights
    is_reset = (
        resets_optimizer_each_round(sim.strategy) or (delivery.counted_rounds == NO_ROUND).any()
    )
    is_unequal = np.ptp(weights[STRATEGY_WEIGHTS_ROW]) > 0
    if (
        is_unequal
        and is_reset
        and not has_secret_dp_noise(session.node)
        and has_sign_only_updates(sim, delivery.plan)
    ):
        raise Declined(
            "its update would consist of signs, as after one step of Adam, and a sum with unequal"
            " weights reveals every site's signs; take several steps on mini-batches, use SGD, or"
            " give strategy.weights=uniform or privacy=example"
        )
    if limits.fixed_weights:
        _enforce_fixed_aggregation_weights(limits.folder, session.masker.roster, weights)


def begin_masked_round(session: MaskedSumSession, task: SiteTask) -> bool:
    """Record a secure aggregation round on disk; return whether to reset the control variates.

    They are reset if sites have dropped out since the clients last trained. Two sums of the same
    round over different sets of sites would reveal an update by subtraction, and the record lets
    the site refuse the second sum.

    Raises:
        Declined: Subtracting this sum from an earlier one would reveal the update of a site that
            has dropped out.
    """
    node = session.node
    roster = session.masker.roster
    request = task.request
    original_sites, lost = read_original_and_lost_sites(task.message.content)
    if lost and has_full_batch_client(node.sim, node.clients):
        raise Declined(FULL_BATCH_REASON)
    last_round = task.store.find_last_round()
    path = Path(task.site.folder, MASKED_SUMS, f"run-{request.run}.json")
    index = request.delivery.plan.round_index
    if path.exists():
        record = _load_aggregation_history(path)
    else:
        first = [*(original_sites or roster.keys)]
        record = {"start": _digest_seed_or_initial_weights(node), "first": first, "sites": first}
        record |= {"last": last_round, "last_with_others": NO_ROUND}
        if index == 0 and not has_secret_dp_noise(node):
            _check_first_round_not_replayed(path.parent, record["start"], roster)
    if record["sites"] != [*roster.keys]:
        record |= {"sites": [*roster.keys], "last_with_others": record["last"]}
    if index <= record["last_with_others"]:
        raise Declined(f"it has already answered round {index + 1} in a sum over other sites")
    _save_aggregation_history(path, record | {"last": max(index, record["last"])})
    # Control variates that were computed with other sites do not add up to the server's.
    return bool(lost and request.delivery.counted_rounds.max() <= record["last_with_others"])


def _enforce_fixed_aggregation_weights(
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

    `folder` has the site's records of earlier runs.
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
