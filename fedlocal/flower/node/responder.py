"""The interface through which a node handles requests, for a `Strategy` or a `fedlocal.Method`."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from flwr.app import RecordDict

from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.request import NodeRequest, OwnSite
from fedlocal.flower.node.store import NodeStore, States
from fedlocal.flower.protocol.records import TrainRequest
from fedlocal.flower.secure.masks import Masker
from fedlocal.rounds.evaluations.scoring import ClientScore


class SiteTask(NamedTuple):
    """A training or evaluation request, with everything that a site needs to handle it.

    Attributes:
        message: The raw message, with the node's settings.
        request: The request decoded from that message.
        store: The stored states of the node's clients.
        masker: The site's secure aggregation keys; None without secure aggregation.
        site: The site's name, folders and rules.
        limits: The site's limits on what it releases.
    """

    message: NodeRequest
    request: TrainRequest
    store: NodeStore
    masker: Masker | None
    site: OwnSite
    limits: Limits


class Response(NamedTuple):
    """The result of handling a request on a node.

    Attributes:
        reply: The content of the reply to the server.
        states: After training, the new states to store; otherwise None.
        losses: After training, the clients' local losses, if known.
        scores: After an evaluation, each client's scores on its local test examples.
    """

    reply: RecordDict
    states: States | None = None
    losses: Sequence[float] = ()
    scores: Sequence[ClientScore] = ()


class Responder(Protocol):
    """Interface by which a node trains, evaluates and saves final models for the server."""

    def respond(self, task: SiteTask) -> Response:
        """Train or evaluate the requested clients."""
        ...

    def save_models(self, task: SiteTask) -> None:
        """Save the final global model, or the clients' personal models, in the site's folder."""
        ...
