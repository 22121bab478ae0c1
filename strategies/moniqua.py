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

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, get_args

import torch
from torch import Tensor

from fedlocal.objective.precision import widen_to_float32
from fedlocal.slots import Compressor, Field, Rate, Round
from fedlocal.slots.capabilities import SharesNoise
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Graph, as_graph, check_graph
from fedlocal.slots.mixing.base import LocalRound
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.mixing.on_graph import (
    MESSAGE_STREAM,
    EncodedOnGraph,
    NodeMemory,
    OnClients,
    check_gossip_step,
    draw_shared_uniforms,
    maybe_move_gossip_to_clients,
)
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree

Rounding = Literal["stochastic", "nearest"]
MAX_BITS = 16


@dataclass(frozen=True)
class ModuloGossip(EncodedOnGraph):
    """Gossip averaging of models that are sent modulo a range and quantized.

    x_i <- x_i + step sum_j w_ij (x-hat_j - x-hat_i) - lr g_i, where x-hat_j is the model of client
    j as client i decodes it, and g_i is the gradient of client i.

    Attributes:
        theta: Assumed upper bound on the difference between two neighbors in any parameter.
        bits: Number of bits sent per parameter.
        rounding: Rounding of the quantizer, "stochastic" or "nearest".
        step: Consensus step size, in (0, 1].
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
        min_bits = 1 if self.rounding == "nearest" else 2
        check_integer("bits", self.bits, min_bits, "; one bit needs rounding=nearest")
        if self.bits > MAX_BITS:
            raise ValueError(f"bits must be at most {MAX_BITS}, got {self.bits}; or use d_psgd")

    @property
    def span(self) -> float:
        """The modulus of the transmitted values: 2 `theta`, plus a margin for rounding errors."""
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
        levels = 2**self.bits
        span = self.span
        if self.rounding == "nearest":
            offset = 0.5
        else:
            offset = draw_shared_uniforms(models.shape[1:], info, models)
        sent = torch.floor(models * (levels / span) + offset).remainder(levels) * (span / levels)
        move = changes.clone()
        for i, (nodes, weights) in enumerate(_iter_neighbors_and_weights(self.graph, info, models)):
            own = models[i]
            # Each neighbor's decoded model (x-hat) minus the model of client i.
            read = _apply_centered_modulo(sent[nodes] - own, span)
            move[i] += self.step * (weights @ (read - _apply_centered_modulo(sent[i] - own, span)))
            if ((own + read - models[nodes]).abs() > span / 2).any():
                warn(
                    f"neighbors differ by more than theta={self.theta} and misread each other's"
                    " models; raise theta, or lower lr",
                    stacklevel=1,
                )
        return move, state


@dataclass(frozen=True)
class _LowBits(Compressor, SharesNoise):
    """A compressor that rounds stochastically to integers and sends their lowest `bits` bits."""

    bits: int

    def noise_size(self, size: int) -> int:
        return size

    def shared_noise(self, seed: int, round_index: int, size: int) -> FloatArray:
        return create_generator(seed, Purpose.NEIGHBOUR, MESSAGE_STREAM, round_index).random(size)

    def layout(self, size: int) -> Field:
        return Field(size, self.bits)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tensor, Tree]:
        return torch.floor(v + noise).long().remainder(2**self.bits), state

    def decode(self, message: Tensor, noise: Tensor, size: int) -> Tensor:
        return message.to(noise.dtype)


@dataclass(frozen=True)
class ModuloOnClients(OnClients):
    """Moniqua (gossip of modulo-quantized models) in which the clients quantize their own models.

    This implements `on_clients=True`: clients upload only the low bits of their models. The server
    recovers the differences between neighbors from these bits, and returns to each client its step
    toward its neighbors' models.

    Attributes:
        rule: The equivalent server-side rule, which holds the hyperparameters.
    """

    rule: ModuloGossip

    def __post_init__(self) -> None:
        """Raise ValueError for nearest rounding, after which a difference can be ambiguous."""
        if self.rule.rounding != "stochastic":
            raise ValueError("on_clients=true needs rounding=stochastic")

    def build_uplink(self) -> Compressor:
        return _LowBits(self.rule.bits)

    def init(self, x: Tensor, num_clients: int) -> Tree:
        return self.rule.init(x, num_clients)

    def compute_message(self, memory: NodeMemory, local: LocalRound) -> tuple[Tensor, NodeMemory]:
        scaled_model = widen_to_float32(local.start) * (2**self.rule.bits / self.rule.span)
        return scaled_model, NodeMemory(local.trained)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        levels = 2**self.rule.bits
        sent = received[clients.argsort()]
        replies = torch.empty_like(anchor)
        for i, (nodes, weights) in enumerate(_iter_neighbors_and_weights(self.graph, info, sent)):
            differences = _apply_centered_modulo(sent[nodes] - sent[i], levels)
            replies[i] = self.rule.step * self.rule.span / levels * (weights @ differences)
            # The server cannot see a difference beyond the range, so it warns earlier.
            if differences.abs().max() > levels / 4:
                warn(
                    f"neighbors differ by more than half of theta={self.rule.theta} and may"
                    " misread each other's models; raise theta, or lower lr",
                    stacklevel=1,
                )
        return replies - anchor, state


def _iter_neighbors_and_weights(
    graph: Graph, round_info: Round, like: Tensor
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield, for each client in order, its neighbors' ids and their gossip weights in this round.

    Each pair is a row of the sparse mixing matrix, so it may include the client itself.

    Args:
        graph: Communication graph.
        round_info: The current round, whose index selects the mixing matrix.
        like: Tensor with one row per client. Only its length, dtype and device are used.
    """
    matrix = graph.sparse_matrix(round_info.round_index, len(like))
    nodes = torch.from_numpy(matrix.indices).to(like.device, torch.int64)
    weights = torch.from_numpy(matrix.data).to(like)
    for first, last in pairwise(matrix.indptr):
        yield nodes[first:last], weights[first:last]


def _apply_centered_modulo(values: Tensor, span: float) -> Tensor:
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
    on_clients: bool = False,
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
        on_clients: Whether the clients compute their gossip messages, so that a deployment uploads
            only the bytes that the run reports. Otherwise the clients upload whole updates, from
            which the server simulates the gossip.
    """
    strategy = Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(1),
        mixing=ModuloGossip(as_graph(graph), theta, bits, rounding, gossip_step),
    )
    return maybe_move_gossip_to_clients(strategy, ModuloOnClients, on_clients)
