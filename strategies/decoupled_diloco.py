"""Decoupled DiLoCo: Streaming DiLoCo that waits for no slow client, and for none that has failed.

A fragment is merged when a quorum of clients has finished its steps. Each client counts with
tokens^2 / steps, both counted since the fragment was last merged, and takes the server's value.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. 2026.
    https://arxiv.org/abs/2604.21428

Paper symbol -> name here: H -> period, P -> fragments, K -> quorum, tau -> delay. Examples stand
for tokens, since all are equally long. With clients of equal speed and batches it is Streaming
DiLoCo with mix = 0.

Differences from the paper: the grace time is fixed. Updates are averaged plainly, unless `merge`
asks for the paper's rule. Rounds remain: a client waits when it has finished its steps, and one
that is stopped loses the step that it has begun, and has sent `delay` steps before. Fragments are
those of `streaming_diloco`.
"""

from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Guarantee, Rate, ReadsSums, Round
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.compress.masked import Fragments
from fedlocal.slots.inner.adamw import Decayed
from fedlocal.slots.inner.sgd import check_without
from fedlocal.slots.mixing.partial import PartialMean
from fedlocal.slots.period import Quorum
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.lengths import length
from fedlocal.vectors.trees import ParamSpec, weighted_mean

from .streaming_diloco import streaming_diloco


class Unmerged(NamedTuple):
    """State of `MeanByTokens`.

    steps: Local steps of each client since each fragment was last merged, [fragments, K].
    """

    steps: Tensor


@dataclass(frozen=True, kw_only=True)
class MeanByTokens(PartialMean, ReadsSums):
    """The mean of a fragment with weights tokens^2 / steps, which is steps x (batch size)^2."""

    mask: Fragments

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also equal weights."""
        return super().breaks | {Guarantee.EQUAL_WEIGHTS}

    def init(self, x: Tensor, num_clients: int) -> Unmerged:
        return Unmerged(x.new_zeros(self.mask.count, num_clients))

    def sum_weights(self, state: Unmerged, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (self._by_tokens(state, clients, info),)

    def mix(
        self, state: Unmerged, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Unmerged]:
        weights = self._by_tokens(state, clients, info)
        steps = state.steps.index_add(1, clients, info.steps.expand(self.mask.count, -1))
        steps[info.round_index % self.mask.count] = 0
        return weighted_mean(received, weights).unsqueeze(0), Unmerged(steps)

    def _by_tokens(self, state: Unmerged, clients: Tensor, info: Round) -> Tensor:
        """Return the weights [S] of the round's fragment."""
        unmerged = state.steps[info.round_index % self.mask.count, clients]
        shares = (unmerged + (info.steps - self.delay).clamp(min=0)) * info.batch_sizes**2
        return torch.where(shares.sum() > 0, shares / shares.sum(), info.weights)


@dataclass(frozen=True, kw_only=True)
class LengthAndDirection(MeanByTokens):
    """The mean length of the updates times their normalized mean direction (appendix D.2).

    Embeddings have the plain mean, and do not count in the lengths.

    Attributes:
        spec: Layout of the parameters; set by `bind`.
    """

    spec: ParamSpec | None = field(default=None, repr=False)

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, spec=spec)

    def mix(
        self, state: Unmerged, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Unmerged]:
        _, after = super().mix(state, anchor, received, clients, info)
        return self._merged(received, self._by_tokens(state, clients, info)).unsqueeze(0), after

    def _merged(self, received: Tensor, weights: Tensor) -> Tensor:
        assert self.spec is not None, "bind the mixing to the model's layers"
        layers = torch.tensor([name in self.spec.embeddings for name in self.spec.names])
        embedded = layers.repeat_interleave(torch.tensor(self.spec.sizes)).to(received.device)
        others = received.masked_fill(embedded, 0)
        direction = _unit(weighted_mean(_unit(others), weights))
        merged = (weights @ length(others)) * direction
        return torch.where(embedded, weighted_mean(received, weights), merged)


def _unit(rows: Tensor) -> Tensor:
    """Return the rows [..., P] with length 1; a row of zeros stays zero."""
    lengths = length(rows).unsqueeze(-1)
    return rows / torch.where(lengths > 0, lengths, 1.0)


MERGES = {"mean": MeanByTokens, "length_direction": LengthAndDirection}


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
    decayed: Decayed = "all",
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
    merge: Literal["mean", "length_direction"] = "mean",
) -> Strategy:
    """Return Decoupled DiLoCo; the other arguments are those of `streaming_diloco`.

    A round ends `grace` simulated seconds after `quorum` clients have finished their steps.
    `merge="length_direction"` averages lengths and directions separately, as the paper does.
    """
    if merge not in MERGES:
        raise ValueError(f"merge must be mean or length_direction, got {merge!r}")
    reason = "AdamW's is the first of betas, the server's is outer_momentum. Set one of these"
    check_without("decoupled_diloco", reason, momentum=momentum, nesterov=nesterov)
    settings = stripes, outer_lr, outer_momentum, weight_decay, betas
    streaming = streaming_diloco(
        lr, period, fragments, delay, 0.0, *settings,
        decayed=decayed, uplink=uplink, downlink=downlink,
    )  # fmt: skip
    return replace(
        streaming,
        period=Quorum(streaming.period, clients=quorum, grace=grace),
        mixing=MERGES[merge](mask=Fragments(fragments, stripes), delay=delay),
    )
