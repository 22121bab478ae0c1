"""EASGD: elastic averaging, in which the clients' models and a center model attract each other.

Every client keeps a local model. At a synchronization, the client's model moves toward the center
by the fraction alpha, and the center moves toward the clients' models. The clients can explore
different regions without drifting far apart.

    Zhang, Choromanska, LeCun. Deep learning with Elastic Averaging SGD. 2015.
    https://arxiv.org/abs/1412.6651
    Wang, Joshi. Cooperative SGD. JMLR 2021. https://arxiv.org/abs/1808.07576

Paper symbol -> name here: alpha -> alpha, z -> `centre`, x^i -> own, tau -> period.

Differences from the first paper:

- The elastic terms are applied after the gradient steps, (X - lr G) W, as in Cooperative SGD. The
  center's moving rate beta is K alpha for K clients.
- An exchange uses the current center, and its result is not needed until the next exchange. Both
  messages can therefore overlap with computation (`timing="overlapped"`), which changes only the
  simulated time.

Evaluation uses the center model under every timing.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, Round, Switches, Timing
from fedlocal.slots.capabilities import Elementwise, WeighsExamples
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import weighted_mean


class LocalModel(NamedTuple):
    """The local model that an EASGD client keeps between rounds.

    Attributes:
        own: The client's model x^i at the end of the last round, before it is pulled toward the
            center, [P].
    """

    own: Tensor


class ElasticState(NamedTuple):
    """Server state of elastic averaging: the clients' models, and the center that attracts them.

    Attributes:
        own: Each client's model at its last upload, [K, P].
        centre: The center model z, [P].
    """

    own: Tensor
    centre: Tensor


@dataclass(frozen=True)
class ElasticAveraging(Weighted, WeighsExamples, Elementwise):
    """Elastic averaging, which pulls the clients' models and a center model toward each other.

    The models x^i of the K clients and the center z are updated simultaneously:
    x^i <- (1 - alpha) x^i + alpha z, and z <- (1 - K alpha) z + K alpha sum_i w_i x^i, where
    the clients' weights w_i sum to 1.
    """

    alpha: float
    batched_fields: ClassVar[tuple[str, ...]] = ("alpha",)
    switches: ClassVar[Switches] = Switches(waits=False)

    def __post_init__(self) -> None:
        """Raise ValueError unless alpha is positive."""
        super().__post_init__()
        check_number("alpha", self.alpha, "; 2 / (K + 2) mixes fastest", above=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: server and client both track the client's local model."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    def memory(self, x: Tensor) -> LocalModel:
        return LocalModel(x)

    def init(self, x: Tensor, num_clients: int) -> ElasticState:
        if self.alpha >= 2 / (num_clients + 1):
            raise ValueError(
                f"alpha must be below 2 / (K + 1) = {2 / (num_clients + 1):.4g} or the center"
                f" diverges, got {self.alpha}; 2 / (K + 2) mixes fastest"
            )
        return ElasticState(x.repeat(num_clients, 1), x)

    def consensus(self, state: ElasticState, anchor: Tensor) -> Tensor:
        # `anchor` is the center before the last exchange.
        return state.centre

    def begin(self, memory: LocalModel, incoming: Tensor) -> tuple[Tensor, Tensor]:
        start = memory.own + self.alpha * (incoming - memory.own)
        return start, start

    def end(self, memory: LocalModel, x: Tensor, public_copy: Tensor) -> LocalModel:
        # The public copy and not x: with a lossy uplink both sides must hold the same model.
        return LocalModel(public_copy)

    def mix(
        self, state: ElasticState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, ElasticState]:
        previous = state.own[clients]
        models = previous + self.alpha * (info.read - previous) + received
        if self.weights == "uniform":
            pull = (models - state.centre).sum(0)
        else:
            cohort_weight = len(state.own) * info.fraction
            pull = cohort_weight * weighted_mean(models - state.centre, info.weights)
        center = state.centre + self.alpha * pull
        return state.centre - anchor, ElasticState(state.own.index_copy(0, clients, models), center)


def easgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    alpha: float = 0.2,
    momentum: float = 0.0,
    nesterov: bool = True,
    weight_decay: float = 0.0,
    timing: str = "barrier",
    weights: Weights | None = None,
) -> Strategy:
    """Return elastic averaging SGD (EASGD), or EAMSGD if the clients use momentum.

    Each client keeps a local model, which is coupled elastically to a center model on the server.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        alpha: Moving rate: the fraction of the distance to the center that a client's model moves
            at a synchronization. It must be in (0, 2 / (K + 1)) for K clients.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum. It has no effect if `momentum` is 0.
        weight_decay: Weight decay of the clients' optimizer.
        timing: "barrier" runs synchronous rounds. "overlapped" overlaps the messages with the local
            steps, which gives the same models in less simulated time. With "asynchronous", each
            client synchronizes as soon as it finishes its steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov and momentum != 0, weight_decay),
        period=period_of(period),
        mixing=ElasticAveraging(alpha, weights=weights),
        timing=Timing(timing),
    )
