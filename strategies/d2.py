"""D2 (exact diffusion): decentralized SGD whose limit does not depend on data heterogeneity.

Before each gossip step, a client adds to its model the change that the last gossip step caused.
This correction cancels the part of the client's gradient that differs from the gradients of the
other clients.

    Tang, Lian, Yan, Zhang, Liu. D2: Decentralized Training over Decentralized Data. ICML 2018.
    https://arxiv.org/abs/1803.07068

Paper symbol -> name here: gamma -> lr, W -> graph, x_t - x_(t-1) + gamma g_(t-1) -> correction.

Differences from the paper:

- The paper's rule needs all eigenvalues of W to be above -1/3, and diverges otherwise. If the
  smallest eigenvalue is -0.3 or less, as on a torus or a hypercube of 8 nodes, this implementation
  uses (W + I) / 2 instead of W.
- Each gradient is multiplied by the learning rate of the round in which it was computed.
"""

from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from fedlocal.slots import Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import as_graph, check_graph
from fedlocal.slots.mixing.graph import GraphLike, compute_gossip_update, compute_laplacian_norm
from fedlocal.slots.mixing.on_graph import OnGraph, check_static_graph
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

# A mixing matrix W with an eigenvalue this low is replaced by (W + I) / 2. The value leaves a
# margin to -1/3, near which noise is amplified without bound.
LAZY_EIGENVALUE_THRESHOLD = -0.3


class DiffusionState(NamedTuple):
    """State of `ExactDiffusion`: the correction that each client adds before gossip.

    Attributes:
        correction: Each model's last change minus its own local step, [K, P]; the rows sum to zero.
    """

    correction: Tensor


@dataclass(frozen=True)
class ExactDiffusion(OnGraph):
    """Gossip with the exact diffusion correction, which cancels the effect of non-IID data.

    x_(t+1) = W (2 x_t - x_(t-1) - lr (g_t - g_(t-1))), where W is the mixing matrix, and x_t and
    g_t are the clients' models and gradients in round t.
    """

    def is_lazy(self, num_clients: int) -> bool:
        """Return whether gossip uses the lazy mixing matrix (W + I) / 2 instead of W.

        The lazy matrix keeps the rule stable if the smallest eigenvalue of W is too negative.
        """
        return 1 - compute_laplacian_norm(self.graph, num_clients) <= LAZY_EIGENVALUE_THRESHOLD

    def describe(self, num_clients: int) -> str:
        lazy = "; gossip uses (W + I) / 2" if self.is_lazy(num_clients) else ""
        return super().describe(num_clients) + lazy

    def init(self, x: Tensor, num_clients: int) -> DiffusionState:
        check_static_graph(self.graph, num_clients, "d2")
        check_graph(self.graph, num_clients, symmetric=True)
        return DiffusionState(x.new_zeros(num_clients, len(x)))

    def move(
        self, state: DiffusionState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, DiffusionState]:
        sent = models + changes + state.correction
        gossip_step = 0.5 if self.is_lazy(len(models)) else 1
        correction = state.correction + compute_gossip_update(
            self.graph, info.round_index, sent, gossip_step
        )
        # Rounding errors in the sum would stay, and act as a constant gradient.
        correction = correction - correction.mean(0)
        return changes + correction, DiffusionState(correction)


def d2(
    lr: float | Rate = 0.1,
    graph: GraphLike = "ring",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return D2, decentralized SGD with a correction for non-IID data and one step per round.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`. Its mixing matrix
            must be symmetric and the same in every round.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(1),
        mixing=ExactDiffusion(as_graph(graph)),
    )
