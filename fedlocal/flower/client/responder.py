"""The interface through which a node answers the requests of either kind of method."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from flwr.app import RecordDict

from fedlocal.flower.client.node_request import NodeRequest, OwnSite
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.records import TrainRequest
from fedlocal.flower.secure.masks import Masker
from fedlocal.rounds.evaluations.scoring import ClientScore


class SiteTask(NamedTuple):
    """A request with its context. records: The stored states of the node's clients."""

    message: NodeRequest
    request: TrainRequest
    records: RecordDict
    masker: Masker | None
    site: OwnSite
    limits: Limits


class Response(NamedTuple):
    """A reply. After training, also the records to store and the members' losses, if known.

    scores: After an evaluation, those of the members on their own test examples.
    """

    reply: RecordDict
    records: RecordDict | None = None
    losses: Sequence[float] = ()
    scores: Sequence[ClientScore] = ()


class Responder(Protocol):
    """The clients of a node."""

    def respond(self, task: SiteTask) -> Response:
        """Train or evaluate the request's members."""
        ...

    def keep_models(self, task: SiteTask) -> None:
        """Save the closing message's model, or the members' personal models, at the site."""
        ...
