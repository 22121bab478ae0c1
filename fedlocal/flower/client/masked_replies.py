"""A node's replies in a run with secure aggregation."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, RecordDict
from torch import Tensor

from fedlocal.flower.client.method_node import MethodNode
from fedlocal.flower.client.node_request import NodeRequest, OwnSite
from fedlocal.flower.handshake import read_token
from fedlocal.flower.node import Node, StaleError
from fedlocal.flower.records import TrainRequest
from fedlocal.flower.refusals import OUT_OF_RANGE, Refused, write_refusal
from fedlocal.flower.secure.masks import Masker
from fedlocal.flower.secure.messages import Terms, read_terms, write_masked
from fedlocal.flower.secure.site_keys import load_masker
from fedlocal.flower.secure.summands import Summands, of_gradients, of_uploads, summed_part
from fedlocal.rounds.run_state import Upload
from fedlocal.vectors.trees import Tree

# Record of the secret that the site has offered. It stays in the SuperNode's memory.
SECRET = "mask-secret"


def masker_of(node: Node | MethodNode, request: NodeRequest, site: OwnSite) -> Masker | None:
    """Return the site's masker, or None in a run without masks.

    Raises:
        Refused: The run breaks a rule of the site, or does not have its pinned sites.
    """
    if not node.is_masked:
        if site.requires_masks:
            raise Refused(
                "its rule allow.secure_aggregation requires runtime.secure_aggregation=true"
            )
        return None
    is_asked = request.content.config_records["pact"].get("scores")
    if (is_asked or node.sim.client_test is not None) and not site.allows_scores:
        raise Refused(
            "the run would send its scores unmasked, which its rule allow.scores forbids; give"
            " evaluate.clients=false, or set scores = true under [allow] in its node.toml"
        )
    run = read_token(request.content)
    try:
        return load_masker(site.keys, request.partition, request.num_partitions, run)
    except (ValueError, OSError) as error:
        raise Refused(str(error)) from error


def new_offer(masker: Masker, kept: RecordDict) -> bytes:
    """Return a new offer, whose secret replaces the previous one in the node's records."""
    secret, offer = masker.new_offer()
    kept[SECRET] = ConfigRecord({"secret": secret, "offer": offer})
    return offer


@dataclass(frozen=True)
class AgreedSum:
    """A sum whose terms a site has checked, and for which it has used up its secret."""

    masker: Masker
    terms: Terms
    pair_keys: dict[int, bytes]
    node: Node
    kept: RecordDict

    def mask_uploads(self, uploads: Upload | None) -> RecordDict:
        """Return the reply with the masked sum of the uploads of the site's clients."""
        assert uploads is not None
        sim = self.node.sim
        return self._reply(of_uploads(sim), summed_part(sim, uploads), uploads.targets)

    def mask_gradients(self, gradients: Tensor) -> RecordDict:
        """Return the reply with the masked sum of the clients' gradients [n, P]."""
        return self._reply(of_gradients(self.node.sim), gradients)

    def _reply(self, summands: Summands, rows: Tree, targets: Tree = ()) -> RecordDict:
        try:
            parts = summands.encode(rows, self.terms.weights[:, self.node.clients], targets)
        except OverflowError as error:
            return write_refusal(OUT_OF_RANGE, str(error))
        self.masker.mask(parts, self.pair_keys)
        return write_masked(parts, new_offer(self.masker, self.kept), self.terms.to_bytes())


def agree(masker: Masker, node: Node, message: NodeRequest, request: TrainRequest) -> AgreedSum:
    """Check a request for numbers that derive from the site's data.

    Raises:
        Refused: The request is not for a sum over all pinned sites and their clients.
        StaleError: The request is late or repeated, or the node has restarted since its offer.
    """
    plan, kept = request.delivery.plan, message.kept
    if message.kind != "train" or not np.array_equal(plan.members, node.clients):
        raise Refused("it sends only masked sums of the updates or gradients of all its clients")
    terms = read_terms(message.content, message.num_partitions, len(node.sim.clients))
    own: Any = kept.config_records.get(SECRET, {})
    if own.get("offer") != terms.offers[masker.partition]:
        raise StaleError("its mask key is used up, or was lost in a restart")
    # Two messages under one mask would reveal their difference.
    del kept[SECRET]
    # Masks cancel only between sites that have received the same model and weights.
    context = [bytes([plan.gradients_only]), terms.to_bytes(), *request.delivery.payloads]
    pair_keys = masker.pair_keys(own["secret"], terms.offers, b"".join(context))
    return AgreedSum(masker, terms, pair_keys, node, kept)
