"""BEER: decentralized SGD with gradient tracking and compressed gossip.

Every client holds a model and an estimate of the mean gradient, and steps along that estimate. The
client's neighbors hold public copies of both vectors. The client updates the public copies by
sending compressed differences, as in `choco_sgd`, so each message contains two compressed vectors.

    Zhao, Li, Li, Richtarik, Chi. BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization
    with Communication Compression. NeurIPS 2022. https://arxiv.org/abs/2201.13320

Paper symbol -> name here: eta -> lr, gamma -> gossip_step, C -> uplink, W -> graph, H -> models,
G -> trackers, V -> gradients + correction.

Differences from the paper:

- The first V is sent like every later V, as in the authors' PyTorch code. Their NumPy code leaves
  G at 0 for one more round.
- An unbiased compressor is scaled by 1 / (1 + omega), where omega is its relative variance, to make
  it contractive.
- With momentum, the clients track the momentum direction instead of the gradient.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, OptionalField, Rate, Round
from fedlocal.slots.compress import ScaledSign
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import as_graph, check_graph
from fedlocal.slots.mixing.base import LocalRound
from fedlocal.slots.mixing.gossip import build_gossip_compressor
from fedlocal.slots.mixing.graph import GraphLike, compute_gossip_update
from fedlocal.slots.mixing.on_graph import (
    EncodedOnGraph,
    NodeMemory,
    OnClients,
    PerClient,
    check_gossip_step,
    check_static_graph,
    draw_shared_uniforms,
    infer_gradient_from_update,
    maybe_move_gossip_to_clients,
)
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import ParamSpec, Tree, map_rows, repeat

DEFAULT_UPLINK = ScaledSign()


class PublicCopyState(NamedTuple):
    """The approximations of the clients' models or gradient estimates that their neighbors hold.

    Such an approximation, called a public copy, is the sum of all compressed differences that a
    client has sent so far. The client and its neighbors both know it.

    Attributes:
        values: One public copy per client, [K, P].
        links: States of the compressors that encode the updates of these copies.
    """

    values: Tensor
    links: Tree


class TrackingState(NamedTuple):
    """State of BEER's gradient tracking (`CompressedTracking`) for all clients.

    A public copy is the approximation of a client's vector that its neighbors have reconstructed
    from compressed messages. Each client's gradient estimate tracks the mean gradient of all
    clients.

    Attributes:
        models: H, the public copies of the clients' models.
        trackers: G, the public copies of the clients' gradient estimates.
        correction: Term that each client adds to its next gradient to get its estimate V, [K, P].
    """

    models: PublicCopyState
    trackers: PublicCopyState
    correction: Tensor


@dataclass(frozen=True)
class CompressedTracking(EncodedOnGraph):
    """Gradient tracking with compressed gossip of the models and the gradient estimates.

    The gradient estimates V and the models X are updated as follows, where G and H are their public
    copies, W is the mixing matrix, and g holds the clients' gradients:

        V <- V + step (W - I) G + g - previous g
        X <- X + step (W - I) H - lr V

    A public copy is the approximation of a client's vector that its neighbors have reconstructed
    from compressed messages.

    Attributes:
        step: Consensus step size, in (0, 1].
        compressor: Compressor of the differences between the vectors and their public copies.
    """

    step: float
    compressor: Compressor

    def __post_init__(self) -> None:
        """Raise ValueError for a step outside (0, 1]."""
        check_gossip_step(self.step)

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, compressor=self.compressor.bind(spec))

    def layout(self, size: int) -> Tree:
        return (self.compressor.layout(size),) * 2

    def init(self, x: Tensor, num_clients: int) -> TrackingState:
        check_static_graph(self.graph, num_clients, "beer")
        check_graph(self.graph, num_clients, symmetric=True, nonnegative=True)
        if _has_optional_field(self.layout(len(x))):
            raise ValueError(
                f"{self.compressor} skips messages; give beer the compressor that it wraps"
            )
        zeros = x.new_zeros(num_clients, len(x))
        copies = PublicCopyState(zeros, repeat(self.compressor.init(x), num_clients))
        return TrackingState(copies, copies, zeros)

    def move(
        self, state: TrackingState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, TrackingState]:
        t = info.round_index
        size = self.compressor.noise_size(models.shape[1])
        noise = draw_shared_uniforms((2, len(models), size), info, models)
        trackers = infer_gradient_from_update(changes, info.lr) + state.correction
        move = (
            compute_gossip_update(self.graph, t, state.models.values, self.step)
            - info.lr * trackers
        )
        model_copies = self._update_public_copies(state.models, models + move, noise[0])
        tracker_copies = self._update_public_copies(state.trackers, trackers, noise[1])
        correction = state.correction + compute_gossip_update(
            self.graph, t, tracker_copies.values, self.step
        )
        return move, TrackingState(model_copies, tracker_copies, correction)

    def _update_public_copies(
        self, copies: PublicCopyState, exact: Tensor, noise: Tensor
    ) -> PublicCopyState:
        """Update the public copies by their compressed differences from `exact` [K, P]."""
        link = self.compressor
        messages, links = map_rows(link.encode)(exact - copies.values, copies.links, noise)
        return PublicCopyState(
            copies.values + link.decode_rows(messages, noise, exact.shape[1]), links
        )


@dataclass(frozen=True)
class _DifferencePair(Compressor):
    """A compressor of a BEER client's model and gradient estimate, stacked as [2, P].

    For each vector, `compressor` encodes the difference from the value that the receivers have
    reconstructed from earlier messages. Decoding returns the two differences concatenated, [2 P].
    """

    compressor: Compressor

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> PublicCopyState:
        return PublicCopyState(
            x.new_zeros(2, len(x)), (self.compressor.init(x), self.compressor.init(x))
        )

    def noise_size(self, size: int) -> int:
        return 2 * self.compressor.noise_size(size)

    def layout(self, size: int) -> Tree:
        return (self.compressor.layout(size),) * 2

    def encode(
        self, v: Tensor, state: PublicCopyState, noise: Tensor
    ) -> tuple[Tree, PublicCopyState]:
        encoded = map(
            self.compressor.encode,
            v - state.values,
            state.links,
            noise.tensor_split(2),
            strict=True,
        )
        message, links = zip(*encoded, strict=True)
        differences = self.decode(message, noise, v.shape[-1])
        return message, PublicCopyState(state.values + differences.view(2, -1), links)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        halves = zip(message, noise.tensor_split(2), strict=True)
        return torch.cat([self.compressor.decode(part, draws, size) for part, draws in halves])


@dataclass(frozen=True)
class TrackingOnClients(OnClients):
    """BEER (compressed gradient tracking) in which clients update and compress their own models.

    This implements `on_clients=True`: clients upload only compressed differences. From these, the
    server computes and returns each client's step toward its neighbors' models, and the correction
    to add to its next gradient.

    Attributes:
        rule: The equivalent server-side rule, which holds the hyperparameters.
    """

    rule: CompressedTracking

    def build_uplink(self) -> Compressor:
        return _DifferencePair(self.rule.compressor)

    def init(self, x: Tensor, num_clients: int) -> TrackingState:
        zeros = self.rule.init(x, num_clients).correction
        return TrackingState(PublicCopyState(zeros, ()), PublicCopyState(zeros, ()), zeros)

    def begin(self, memory: NodeMemory, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return memory.model, incoming

    def compute_controls(self, state: TrackingState, anchor: Tensor, round_index: int) -> PerClient:
        return PerClient(state.correction)

    def compute_message(self, memory: NodeMemory, local: LocalRound) -> tuple[Tensor, NodeMemory]:
        tracker = (
            infer_gradient_from_update(local.trained - local.start, local.lr) + local.control.value
        )
        model = local.start + (local.incoming - local.lr * tracker)
        return torch.stack([model, tracker]), NodeMemory(model)

    def mix(
        self, state: TrackingState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, TrackingState]:
        model_differences, tracker_differences = received.chunk(2, dim=1)
        models = state.models.values.index_add(0, clients, model_differences)
        trackers = state.trackers.values.index_add(0, clients, tracker_differences)
        replies = compute_gossip_update(self.graph, info.round_index, models, self.rule.step)
        correction = state.correction + compute_gossip_update(
            self.graph, info.round_index, trackers, self.rule.step
        )
        return replies - anchor, TrackingState(
            PublicCopyState(models, ()), PublicCopyState(trackers, ()), correction
        )


def _has_optional_field(layout: Tree) -> bool:
    """Return whether a message layout contains, at any depth, a field that may be omitted."""
    has_nested_optional = isinstance(layout, tuple) and any(map(_has_optional_field, layout))
    return has_nested_optional or isinstance(layout, OptionalField)


def beer(
    lr: float | Rate = 0.1,
    graph: GraphLike = "ring",
    gossip_step: float = 0.5,
    uplink: Compressor = DEFAULT_UPLINK,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    on_clients: bool = False,
) -> Strategy:
    """Return BEER, gradient tracking with compressed gossip and one local step per round.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`. It must be
            undirected and the same in every round.
        gossip_step: Consensus step size, in (0, 1]. Stronger compression needs a smaller value.
        uplink: Compressor of the messages to the neighbors, without error feedback. The default is
            scaled sign compression.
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
        mixing=CompressedTracking(as_graph(graph), gossip_step, build_gossip_compressor(uplink)),
    )
    return maybe_move_gossip_to_clients(strategy, TrackingOnClients, on_clients)
