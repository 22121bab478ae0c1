"""FedAsync: asynchronous aggregation of each arriving model, with a staleness-dependent weight.

No client waits for another client. When a client's model y arrives, the global model x becomes (1 -
alpha s) x + alpha s y. The factor s decreases with the staleness: the number of steps that the
server has taken since the client read the global model.

    Xie, Koyejo, Gupta. Asynchronous Federated Optimization. 2019. https://arxiv.org/abs/1903.03934

Paper symbol -> name here: alpha -> alpha, s(t - tau) -> staleness with its parameters a and b, t -
tau -> `Round.staleness`, rho -> mu, gamma -> lr.
"""

from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, Round, Timing
from fedlocal.slots.correction.regularizers import Proximal
from fedlocal.slots.inner import sgd
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree

Staleness = Literal["constant", "hinge", "polynomial"]
# The paper's value of the parameter `a` for each staleness function.
DEFAULT_STALENESS_DECAY = {"constant": 0.0, "hinge": 10.0, "polynomial": 0.5}


@dataclass(frozen=True)
class ModelMixing(Mixing):
    """Asynchronous aggregation that blends each arriving model into the global model.

    x <- (1 - alpha s) x + alpha s y, where x is the global model, y is the arriving model, and s is
    a function of the staleness t of y. `staleness` selects the function:

    - "constant": s(t) = 1.
    - "polynomial": s(t) = (1 + t)^-a.
    - "hinge": s(t) = 1 up to t = b, and then 1 / (1 + a (t - b)).
    """

    alpha: float
    staleness: Staleness
    a: float
    b: float

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        check_number("alpha", self.alpha, above=0)
        if self.alpha > 1:
            raise ValueError(f"alpha must be at most 1, got {self.alpha}; the paper uses 0.6, 0.9")
        check_number("a", self.a, least=0)
        check_number("b", self.b, least=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: each client reads its own version of the global model."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    def trust(self, staleness: Tensor) -> Tensor:
        """Return the staleness discount s of each arriving model, [S]; 1 if it is not stale."""
        if self.staleness == "hinge":
            return 1 / (1 + self.a * (staleness - self.b).clamp(min=0))
        exponent = self.a if self.staleness == "polynomial" else 0.0
        return (1 + staleness) ** -exponent

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        rates = self.alpha * self.trust(info.staleness)
        # The weights are 1 for a single arrival.
        return ((info.weights * rates) @ (received + (info.read - anchor))).unsqueeze(0), state


def fedasync(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    alpha: float = 0.6,
    staleness: Staleness = "polynomial",
    a: float | None = None,
    b: float = 4.0,
    mu: float = 0.0,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedAsync, in which the server averages each arriving model into the global model.

    One round of the run consists of as many arrivals as there are clients. The staleness t of a
    model is the number of server steps since its client read the global model.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per update of a client, or a schedule of them.
        alpha: Weight of an arriving model that is not stale, in (0, 1].
        staleness: Function of t that multiplies `alpha`. "constant" is 1, "polynomial" is (1 +
            t)^-a, and "hinge" is 1 up to t = b and 1 / (1 + a (t - b)) after that.
        a: Exponent of "polynomial", or slope of "hinge". None means 0.5 for "polynomial" and 10 for
            "hinge".
        b: Staleness above which "hinge" lowers the weight.
        mu: Weight of the proximal term in the clients' loss; 0 disables it. The paper uses 0.005 to
            0.01.
        epochs: Number of local epochs per update of a client, which overrides `period`. With None,
            the clients take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    if staleness not in DEFAULT_STALENESS_DECAY:
        raise ValueError(f"staleness must be constant, hinge or polynomial, got {staleness!r}")
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=Proximal(mu),
        period=period_of(period, epochs),
        mixing=ModelMixing(
            alpha, staleness, DEFAULT_STALENESS_DECAY[staleness] if a is None else a, b
        ),
        timing=Timing.ASYNCHRONOUS,
    )
