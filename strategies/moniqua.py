"""Moniqua: decentralized SGD in which clients send their models modulo a range, quantized.

The models of neighboring clients are close, so a client can infer the high-order digits of a
neighbor's parameters from its own parameters. A client therefore sends only the low-order digits:
its model modulo a range, quantized. No client stores a copy of a neighbor's model or an
error-feedback residual.

    Lu, De Sa. Moniqua: Modulo Quantized Communication in Decentralized SGD. ICML 2020.
    https://arxiv.org/abs/2002.11787

Paper symbol -> name here: alpha -> lr, theta -> theta, B_theta -> span, W -> graph, gamma of the
slack matrix -> gossip_step. The quantization error delta is 2^-bits, or half of that with
rounding="nearest".

All clients use the same random numbers for stochastic rounding. As in the paper, gossip averages
the models as they were before the gradient step. Neighbors whose parameters differ by more than
theta may decode each other's models incorrectly, and the run warns when that happens.
"""

from dataclasses import dataclass
from typing import Literal, get_args

import torch
from torch import Tensor

from fedlocal.slots import Field, Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import as_graph, check_graph
from fedlocal.slots.mixing.graph import GraphLike, sparse_matrix_of
from fedlocal.slots.mixing.on_graph import EncodedOnGraph, check_gossip_step, uniforms
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number, check_whole
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.trees import Tree

Rounding = Literal["stochastic", "nearest"]
MOST_BITS = 16


@dataclass(frozen=True)
class ModuloGossip(EncodedOnGraph):
    """Gossip averaging of models that are sent modulo a range and quantized.

    x_i <- x_i + step sum_j w_ij (x-hat_j - x-hat_i) - lr g_i, where x-hat_j is the model of client
    j as client i decodes it, and g_i is the gradient of client i.
    """

    theta: float
    bits: int
    rounding: Rounding
    step: float

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        check_number("theta", self.theta, "; it bounds the difference between neighbors", above=0)
        check_gossip_step(self.step)
        if self.rounding not in get_args(Rounding):
            raise ValueError(f"rounding must be stochastic or nearest, got {self.rounding!r}")
        least = 1 if self.rounding == "nearest" else 2
        check_whole("bits", self.bits, least, "; one bit needs rounding=nearest")
        if self.bits > MOST_BITS:
            raise ValueError(f"bits must be at most {MOST_BITS}, got {self.bits}; or use d_psgd")

    @property
    def span(self) -> float:
        """The modulus: twice theta, with room for the error of the rounding."""
        delta = 2.0**-self.bits / (2 if self.rounding == "nearest" else 1)
        return 2 * self.theta / (1 - 2 * delta)

    def layout(self, size: int) -> Field:
        return Field(size, self.bits)

    def init(self, x: Tensor, num_clients: int) -> Tree:
        check_graph(self.graph, num_clients, symmetric=True)
        return ()

    def move(
        self, state: Tree, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        levels, span = 2**self.bits, self.span
        up = 0.5 if self.rounding == "nearest" else uniforms(models.shape[1:], info, models)
        sent = torch.floor(models * (levels / span) + up).remainder(levels) * (span / levels)
        matrix = sparse_matrix_of(self.graph, info.round_index, len(models))
        nodes = torch.from_numpy(matrix.indices).to(models.device, torch.int64)
        weights, move = torch.from_numpy(matrix.data).to(models), changes.clone()
        for i, own in enumerate(models):
            row = slice(matrix.indptr[i], matrix.indptr[i + 1])
            # Each x-hat less the node's own model.
            read = _centred(sent[nodes[row]] - own, span)
            move[i] += self.step * (weights[row] @ (read - _centred(sent[i] - own, span)))
            if ((own + read - models[nodes[row]]).abs() > span / 2).any():
                warn(
                    f"neighbors differ by more than theta={self.theta} and misread each other's"
                    " models; raise theta, or lower lr",
                    stacklevel=1,
                )
        return move, state


def _centred(values: Tensor, span: float) -> Tensor:
    """Return the values modulo span, in [-span / 2, span / 2)."""
    return values - span * torch.floor(values / span + 0.5)


def moniqua(
    lr: float | Rate = 0.1,
    graph: GraphLike = "ring",
    theta: float = 2.0,
    bits: int = 8,
    rounding: Rounding = "stochastic",
    gossip_step: float = 1.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build Moniqua: decentralized SGD with modulo-quantized messages and one step per round.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        graph: Undirected communication graph: a name such as `"ring"`, a mixing matrix, the path of
            a matrix file, a networkx graph or a `Graph`.
        theta: Assumed upper bound, > 0, on the difference between two neighbors in any single
            parameter. A larger difference may be decoded incorrectly, which causes a warning.
        bits: Number of bits sent per parameter, at most 16. One bit requires `rounding="nearest"`.
        rounding: Rounding of the quantizer, `"stochastic"` or `"nearest"`.
        gossip_step: Step size of the gossip averaging, in (0, 1]. Very few bits need a small value.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(1),
        mixing=ModuloGossip(as_graph(graph), theta, bits, rounding, gossip_step),
    )
