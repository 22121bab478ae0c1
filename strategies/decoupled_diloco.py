"""Decoupled DiLoCo: Streaming DiLoCo that does not wait for slow or failed clients.

The server aggregates a fragment of the model as soon as a quorum of clients has finished its local
steps. Each client has the weight tokens^2 / steps, where both are counted since the last
aggregation of that fragment. The clients then overwrite the fragment with the server's value.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. 2026.
    https://arxiv.org/abs/2604.21428

Paper symbol -> name here: H -> period, P -> fragments, K -> quorum, tau -> delay.

Examples are counted instead of tokens, because all examples have the same length. If the clients
have equal speeds and batch sizes, the method is Streaming DiLoCo with mix = 0.

Differences from the paper:

- The grace period is fixed.
- The updates are aggregated by a weighted mean, unless `merge` selects the paper's rule.
- Training still proceeds in rounds, so a client that has finished its steps waits. A client that is
  interrupted by the end of a round loses its current step, and is treated as having uploaded
  `delay` steps earlier.
- The model is split into fragments as in `streaming_diloco`.
"""

from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Guarantee, Rate, ReadsSums, Round
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.compress.masked import Fragments
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing.partial import PartialMean
from fedlocal.slots.period import Quorum
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, weighted_mean

from .streaming_diloco import streaming_diloco


class StepsSinceMerge(NamedTuple):
    """Server state of `MeanByTokens`: the step counts behind the aggregation weights.

    A fragment is a subset of the model's parameters. Each round aggregates (merges) one fragment.

    Attributes:
        steps: Local steps of each client since each fragment was last merged, [fragments, K].
    """

    steps: Tensor


@dataclass(frozen=True, kw_only=True)
class MeanByTokens(PartialMean, ReadsSums):
    """Decoupled DiLoCo's aggregation rule, which weights clients by the tokens they processed.

    Each round averages one subset (fragment) of the parameters. A client's weight is
    tokens^2 / steps, counted since the fragment was last averaged. All examples have the same
    length, so the weight is computed as steps * (batch size)^2.

    Attributes:
        mask: Split of the parameters into fragments, one of which is aggregated per round.
    """

    mask: Fragments

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also break `EQUAL_WEIGHTS`: clients are weighted by their token counts."""
        return super().breaks | {Guarantee.EQUAL_WEIGHTS}

    def init(self, x: Tensor, num_clients: int) -> StepsSinceMerge:
        return StepsSinceMerge(x.new_zeros(self.mask.count, num_clients))

    def sum_weights(
        self, state: StepsSinceMerge, clients: Tensor, info: Round
    ) -> tuple[Tensor, ...]:
        return (self._compute_token_weights(state, clients, info),)

    def mix(
        self, state: StepsSinceMerge, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, StepsSinceMerge]:
        weights = self._compute_token_weights(state, clients, info)
        steps = state.steps.index_add(1, clients, info.steps.expand(self.mask.count, -1))
        steps[info.round_index % self.mask.count] = 0
        return weighted_mean(received, weights).unsqueeze(0), StepsSinceMerge(steps)

    def _compute_token_weights(
        self, state: StepsSinceMerge, clients: Tensor, info: Round
    ) -> Tensor:
        """Return the clients' token-based aggregation weights [S] for the round's fragment."""
        unmerged = state.steps[info.round_index % self.mask.count, clients]
        shares = (unmerged + (info.steps - self.delay).clamp(min=0)) * info.batch_sizes**2
        return torch.where(shares.sum() > 0, shares / shares.sum(), info.weights)


@dataclass(frozen=True, kw_only=True)
class LengthAndDirection(MeanByTokens):
    """An aggregation rule that averages the norms and the directions of updates separately.

    The result is the mean norm of the updates times their normalized mean direction (appendix D.2).
    Embeddings are aggregated by the plain mean, and do not count in the norms.

    Attributes:
        spec: Layout of the parameters; set by `bind`.
    """

    spec: ParamSpec | None = field(default=None, repr=False)

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, spec=spec)

    def mix(
        self, state: StepsSinceMerge, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, StepsSinceMerge]:
        _, new_state = super().mix(state, anchor, received, clients, info)
        return self._merge_updates(
            received, self._compute_token_weights(state, clients, info)
        ).unsqueeze(0), new_state

    def _merge_updates(self, received: Tensor, weights: Tensor) -> Tensor:
        """Average the norms and directions of updates [S, P] separately, except embeddings."""
        assert self.spec is not None, "bind the mixing to the model's layers"
        layers = torch.tensor([name in self.spec.embeddings for name in self.spec.names])
        embedded = layers.repeat_interleave(torch.tensor(self.spec.sizes)).to(received.device)
        others = received.masked_fill(embedded, 0)
        direction = _normalize_rows(weighted_mean(_normalize_rows(others), weights))
        merged = (weights @ l2_norm(others)) * direction
        return torch.where(embedded, weighted_mean(received, weights), merged)


def _normalize_rows(rows: Tensor) -> Tensor:
    """Scale the rows [..., P] to an L2 norm of 1; a row of zeros stays zero."""
    lengths = l2_norm(rows).unsqueeze(-1)
    return rows / torch.where(lengths > 0, lengths, 1.0)


MERGE_RULES = {"mean": MeanByTokens, "length_direction": LengthAndDirection}


def decoupled_diloco(
    lr: float | Rate = 1e-3,
    period: int = 24,
    fragments: int = 2,
    delay: int = 1,
    quorum: int = 1,
    grace: float = 0.0,
    stripes: int = 1,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
    merge: Literal["mean", "length_direction"] = "mean",
) -> Strategy:
    """Return Decoupled DiLoCo, which aggregates a fragment once a quorum of clients is done.

    The clients use AdamW, and the server uses SGD with Nesterov momentum. Each round synchronizes
    one fragment of the model, and has `period` / `fragments` local steps.

    Args:
        lr: Learning rate of the clients' AdamW. It may be a schedule.
        period: Number of local steps between two synchronizations of the same fragment.
        fragments: Number of equally sized fragments into which the parameters are split.
        delay: Number of local steps that the clients take while a fragment is in transit. It must
            be at most `period` / `fragments`, and less than `period`.
        quorum: Number of clients that must finish their local steps before a round can end.
        grace: Grace period: the simulated seconds for which the other clients continue after the
            quorum is reached.
        stripes: Number of contiguous slices of the parameters in each fragment. The slices are
            assigned to the fragments in turn.
        outer_lr: Learning rate of the outer (server) optimizer. It may be a schedule, which
            advances by one step per round.
        outer_momentum: Nesterov momentum of the outer (server) optimizer, in [0, 1).
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moment estimates, each in [0, 1).
        momentum: Must be 0. Set the first of `betas` or `outer_momentum` instead.
        nesterov: Must be False, because the clients do not use SGD.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
        uplink: Compressor of the updates that the clients upload. The default does not compress.
        downlink: Compressor of the server's broadcast. The default does not compress.
        merge: Aggregation rule. "mean" is the weighted mean of the updates. "length_direction", the
            paper's rule, averages their norms and their directions separately, except for
            embeddings.
    """
    if merge not in MERGE_RULES:
        raise ValueError(f"merge must be mean or length_direction, got {merge!r}")
    reason = (
        "AdamW's momentum is the first of betas, the server's is outer_momentum. Set one of these"
    )
    reject_unsupported_options("decoupled_diloco", reason, momentum=momentum, nesterov=nesterov)
    streaming = streaming_diloco(
        lr=lr,
        period=period,
        fragments=fragments,
        delay=delay,
        mix=0.0,
        stripes=stripes,
        outer_lr=outer_lr,
        outer_momentum=outer_momentum,
        weight_decay=weight_decay,
        betas=betas,
        decayed=decayed,
        uplink=uplink,
        downlink=downlink,
    )
    return replace(
        streaming,
        period=Quorum(streaming.period, clients=quorum, grace=grace),
        mixing=MERGE_RULES[merge]("uniform", mask=Fragments(fragments, stripes), delay=delay),
    )
