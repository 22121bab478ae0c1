"""Gossip with compressed messages: neighbors mix public copies of each other's models.

A node sends the compressed difference between its model and its public copy, and both sides add
the message to the copy. The error of a message is part of the next difference, so no residual is
needed.

    Koloskova, Stich, Jaggi. Decentralized Stochastic Optimization and Gossip Algorithms with
    Compressed Communication. ICML 2019. https://arxiv.org/abs/1902.00340
    Koloskova, Lin, Stich, Jaggi. Decentralized Deep Learning with Arbitrary Communication
    Compression. ICLR 2020. https://arxiv.org/abs/1907.09356
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, get_args

import torch
from torch import Tensor

from fedlocal.slots.capabilities import SendsStartModel
from fedlocal.slots.compress import Contractive, has_error_feedback
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.guarantees import Round, Switches
from fedlocal.slots.mixing.base import OwnModels
from fedlocal.slots.mixing.gossip_step import GossipStep, SafeStep
from fedlocal.slots.mixing.graph import (
    build_adjacency,
    check_graph,
    compute_gossip_update,
    describe,
)
from fedlocal.slots.mixing.graph_kinds import Graph
from fedlocal.vectors.trees import ParamSpec

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links

Order = Literal["compress_first", "mix_first"]


class GossipClientState(NamedTuple):
    """The state that a `CompressedGossip` client keeps between rounds.

    Attributes:
        own: x_i, the client's model after its last local steps, [P].
        public_copy: x-hat_i, the approximation of x_i that the neighbors have built from the
            client's compressed messages, [P].
    """

    own: Tensor
    public_copy: Tensor


class PublicCopies(NamedTuple):
    """The state of `CompressedGossip`: each client's model as its neighbors know it.

    Attributes:
        public_copies: For each of the K clients, the approximation x-hat_i of its model, which is
            the sum of its decoded messages so far, [K, P].
    """

    public_copies: Tensor


@dataclass(frozen=True)
class CompressedGossip(OwnModels, SendsStartModel):
    """Gossip averaging with compressed messages, as in CHOCO-SGD.

    The neighbors of client i hold an approximation x-hat_i of its model x_i, the public copy, which
    starts at 0. The client sends the compressed difference x_i - x-hat_i, which is added to the
    copy. With the graph's weights w_ij, then x_i <- x_i + gamma sum_j w_ij (x-hat_j - x-hat_i).

    Attributes:
        graph: Communication graph, the same in every round.
        step: The consensus factor gamma, or a rule that computes gamma.
        order: "compress_first" encodes the models after the local steps, and mixes them at once.
            "mix_first" encodes the models before the local steps, so that communication may overlap
            with them, and takes gradients at the mixed models.
    """

    graph: Graph
    step: float | SafeStep
    order: Order = "compress_first"
    batched_fields: ClassVar[tuple[str, ...]] = ("step",)

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown order or a step outside (0, 1]."""
        if self.order not in get_args(Order):
            raise ValueError(f"order must be compress_first or mix_first, got {self.order!r}")
        if isinstance(self.step, str) or not (
            isinstance(self.step, SafeStep) or 0 < self.step <= 1
        ):
            raise ValueError(
                f"gossip_step must be in (0, 1], or theory, got {self.step}; 1 mixes fully, and"
                " stronger compression needs a smaller step"
            )

    @property
    def switches(self) -> Switches:  # type: ignore[override]
        """Communication overlaps computation if models from before the local steps are mixed."""
        return Switches(waits=False) if self.order == "mix_first" else Switches()

    def bind(self, spec: ParamSpec) -> CompressedGossip:
        step = self.step.bind(spec) if isinstance(self.step, SafeStep) else self.step
        return replace(self, step=step)

    def describe(self, num_clients: int) -> str:
        graph_text = describe(self.graph, num_clients)
        return f"{graph_text}, gossip step {self._compute_gamma(num_clients):.3g}"

    def links(self, round_index: int, num_clients: int) -> Links:
        return build_adjacency(self.graph, round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        # A row is a node's next pull: gamma (sum_j w_ij x-hat_j - x-hat_i).
        return torch.zeros_like(x).repeat(num_clients, 1)

    def memory(self, x: Tensor) -> GossipClientState:
        return GossipClientState(x, torch.zeros_like(x))

    def init(self, x: Tensor, num_clients: int) -> PublicCopies:
        check_graph(self.graph, num_clients, symmetric=True, nonnegative=True)
        if self.graph.rounds(num_clients) > 1:
            raise ValueError(
                f"graph={self.graph} changes from round to round, and a node that misses a"
                " neighbor's message has a wrong copy of its model; use a constant graph, such as"
                " ring or torus"
            )
        return PublicCopies(torch.zeros_like(x).repeat(num_clients, 1))

    def begin(self, memory: GossipClientState, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return memory.own + incoming, memory.public_copy

    def sends_start_model(self) -> bool:
        return self.order == "mix_first"

    def transmitted_model(self, start: Tensor, x: Tensor) -> Tensor:
        return start if self.order == "mix_first" else x

    def end(self, memory: GossipClientState, x: Tensor, public_copy: Tensor) -> GossipClientState:
        return GossipClientState(x, public_copy)

    def mix(
        self, state: PublicCopies, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, PublicCopies]:
        public_copies = state.public_copies.index_add(0, clients, received)
        step = self._compute_gamma(len(public_copies))
        move = compute_gossip_update(self.graph, info.round_index, public_copies, step)
        return move - anchor, PublicCopies(public_copies)

    def _compute_gamma(self, num_clients: int) -> float:
        """Return the gossip step gamma, computing it from the graph for a `SafeStep`."""
        if isinstance(self.step, SafeStep):
            return self.step.compute_step_for_graph(self.graph, num_clients)
        return self.step


def resolve_gossip_step_size(
    step_size: GossipStep, formula_class: type[SafeStep], compressor: Compressor
) -> float | SafeStep:
    """Turn the setting `gossip_step` into a step size, or into an object that computes one.

    A number is returned unchanged. "theory" gives an instance of `formula_class`, which later
    derives a provably convergent step size from the graph and the compressor's error bound.
    """
    return formula_class(compressor) if step_size == "theory" else step_size


def build_gossip_compressor(compressor: Compressor) -> Contractive:
    """Wrap a compressor so that its expected error is smaller than its input, as gossip requires.

    The wrapper scales the output of an unbiased compressor down, and changes no other.

    Raises:
        ValueError: The compressor has error feedback, which would add an error twice.
    """
    if has_error_feedback(compressor):
        raise ValueError(
            f"gossip needs a compressor without error feedback, got {compressor}: the next"
            " difference contains the error, and a residual would add it twice. Use the inner"
            " compressor, or error_feedback=false"
        )
    return Contractive(compressor)
